"""Mixing a vector with those of the neighbors."""
