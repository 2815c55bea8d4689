"""Checks that stored values, and those of all ranks, belong to one and the same objective."""
