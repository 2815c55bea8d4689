"""A caller's arrays as one vector of float32 or float64, without a copy.

The native ``ArrayList`` has the address, dtype and strides of each array, and a factor. Kernels and
collectives take it as source and as target: they use a *plain* array where it is, and convert any
other in tiles. A single plain array is an ordinary vector instead. Source and target overlap only
entry by entry, and ranks may pass different kinds in the same call.

Like a vector, a list has ``size``, ``dtype`` and ``take``. Its ``room()`` is a NumPy vector of that
size, and ``plain()`` puts parts of that in the place of the arrays that are not plain.
"""

from collections.abc import Callable
from typing import Any

from numpy import may_share_memory

from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.backend import for_long_vectors, implementation

Vector = Any  # an array of any library, or an ArrayList


class ListPart:
    """A range of an ArrayList, which takes an array of indices like NumPy's ``flat``."""

    def __init__(self, whole: Vector, at: slice) -> None:
        self._whole, self._at = whole, at

    def __len__(self) -> int:
        return int(self._at.stop - self._at.start)

    def __getitem__(self, places: Array) -> Array:
        return self._whole.take(places + self._at.start)


def is_list(vector: Vector) -> bool:
    """Return whether it is an ArrayList."""
    return type(vector).__name__ == "ArrayList"


def read_range(vector: Vector, first: int, count: int) -> Array:
    """Return consecutive entries, which must not be changed."""
    return vector.read(first, count) if is_list(vector) else vector[first : first + count]


def copy_vector(source: Vector, target: Vector) -> Vector:
    """Copy the values, and return the target."""
    if source is not target:
        if is_list(source) or is_list(target):
            implementation().copy_vector(source, target)
        elif (kernels := for_long_vectors(source, target)) and not may_share_memory(source, target):
            kernels.copy_vector(source, target)
        else:
            target[:] = source
    return target


def on_vector(work: Callable[[Array], Any], source: Vector, target: Vector) -> None:
    """Let a function that works in place on one ordinary vector lead from source to target."""
    if source is target and not is_list(target):
        work(target)
        return
    work(vector := copy_vector(source, target.room() if is_list(target) else target))
    copy_vector(vector, target)


def on_plain(work: Callable[[Vector], Any], source: Vector, target: Vector) -> None:
    """Do the same for one that also takes plain lists. It passes over them too often for tiles."""
    work(vector := copy_vector(source, target.plain() if is_list(target) else target))
    copy_vector(vector, target)
