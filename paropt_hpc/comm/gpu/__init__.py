"""The collectives on arrays on a GPU."""
