"""The settings of a search, and their defaults."""
