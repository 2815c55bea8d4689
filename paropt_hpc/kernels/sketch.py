"""Signed sums of all entries of each array in a vector, with the same bits on any processor.

An array is cut into chunks, which are added in their order. The second half of that sum is then
subtracted from the first, until enough entries are left. So an offset of all entries cancels.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import Vector, read_range
from paropt_hpc.kernels.arrays import Array


class Sketch(NamedTuple):
    """An array of the vector, and its sums."""

    first: int  # entry in the vector
    size: int
    length: int  # of a chunk: `sums` times a power of two
    place: int  # of the first sum among the results
    sums: int


def fold(source: Vector, folds: Sequence[Sketch], results: Array) -> None:
    """Write the sums of float32 or float64 arrays, whose places ascend; other results stay.

    The results are on the host. A GPU takes two launches for any number of arrays, and delivers
    them at the next wait of its step.
    """
    if device.is_device(source):
        device.required().fold(source, folds, results)
        return
    for one in folds:
        results[one.place : one.place + one.sums] = _folded(source, one)


def _folded(source: Vector, one: Sketch) -> Array:
    sums = np.zeros(one.length, source.dtype)
    for at in range(0, one.size, one.length):
        chunk = read_range(source, one.first + at, min(one.length, one.size - at))
        sums[: chunk.size] += chunk
    while sums.size > one.sums:
        sums, second = sums.reshape(2, -1)
        sums -= second
    return sums
