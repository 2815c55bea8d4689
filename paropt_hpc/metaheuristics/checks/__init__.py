"""Checks that a search fits its ranks, and that all its values are those of one objective."""
