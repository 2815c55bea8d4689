"""Signed sums of all entries of each array in a vector, with the same bits on any processor.

An array is cut into chunks, which are added in their order. The second half of that sum is then
subtracted from the first, until enough entries are left. So an offset of all entries cancels.
"""

from collections.abc import Sequence
from itertools import accumulate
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

    On a GPU this takes two launches for any number of arrays, and does not wait.
    """
    if not isinstance(results, np.ndarray):
        _fold_on_gpu(source, folds, results)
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


def _fold_on_gpu(source: Array, folds: Sequence[Sketch], results: Array) -> None:
    if not folds:
        return
    *chunks, total = accumulate((one.length for one in folds), initial=0)
    table = [(*one[:2], chunk, *one[2:]) for one, chunk in zip(folds, chunks, strict=True)]
    scratch = device.empty(total, results.dtype, results)
    views = [device.view(one) for one in (source, scratch, results)]
    cuda = device.required()
    with device.joined(*views) as stream:
        workspace = device.workspace(len(table) * cuda.FOLD_WORKSPACE, views[0], stream)
        vector, sums, out = (one.pointer for one in views)
        cuda.fold(table, results.dtype.char, vector, sums, out, workspace, stream)
