"""Methods of one's own: importing a module registers its settings."""

from . import cyclic, lion, median, partial_averaging

__all__ = ["cyclic", "lion", "median", "partial_averaging"]
