"""Checks, by further evaluations, that all values of a search are those of one objective."""
