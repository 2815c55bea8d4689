"""A failure that ends the search."""


class Fatal(RuntimeError):
    """No further evaluation can have a right value."""
