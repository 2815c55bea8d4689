"""What the `noise` watch sees of the arrays: a few entries of each, or sums of all entries."""

from itertools import accumulate

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.exchange.nodes.shares import on_host
from paropt_hpc.kernels._array_list import Vector
from paropt_hpc.kernels._folds import Sketch, fold
from paropt_hpc.kernels.arrays import Array, namespace

Rows = NDArray[np.float64]  # a row for each step, and a column for each place

_SAMPLED = 512  # entries, which the arrays share by their sizes
_FEWEST = 128  # of one array, unless all would then have more than _MOST
_MOST = 8192
_FEWEST_OF_MANY = 16
_SCATTER = 2654435761  # a prime; a small stride could meet the same column of every row
_MIN_FOLDED = 16  # entries for each sum; the sample of a shorter array misses little
_CHUNK_ROWS = 64  # of a fold's sums, which stay in the cache
_MAX_CHUNKS = 64  # of an array, since the host adds each by a call


class Sampler:
    """Has fixed places in each array of these `sizes`.

    Attributes
    ----------
    places : array
        In the vector, ascending, and in the memory of the module `xp`.
    arrays, counts : ndarray
        The number of the array at each place, and the places of each array.
    """

    def __init__(self, sizes: list[int], xp: Array) -> None:
        places, self.arrays = _sample_of(np.array(sizes, np.int64), sum(sizes))
        self.places = xp.asarray(places)
        self.counts = np.bincount(self.arrays, minlength=len(sizes))
        self._sizes = sizes
        self._borders = list(accumulate(sizes, initial=0))
        self._filled, self._starts, self._lengths = np.unique(
            self.arrays, return_index=True, return_counts=True
        )

    def by_array(self, reduction: np.ufunc, rows: Rows) -> Rows:
        """Reduce the columns of each array to one, which is zero if the array is empty."""
        found = np.zeros((len(rows), len(self._sizes)))
        found[:, self._filled] = reduction.reduceat(rows, self._starts, axis=1)
        return found

    def range_of(self, array: int) -> slice:
        """Return where the array with this number lies in the vector."""
        return slice(self._borders[array], self._borders[array + 1])

    @np.errstate(all="ignore")
    def with_folds(self, source: Vector) -> Array:
        """Return the sample, followed by a sum for each place, on the host.

        The sums of a long array have each of its entries once. So they keep the energy of a few
        large entries, which the sample would miss. Those of a short array are zeros.
        """
        xp = namespace(self.places)
        found = xp.zeros(2 * len(self.arrays), source.dtype)
        found[: len(self.arrays)] = source.take(self.places)
        fold(source, self._folds(), found[len(self.arrays) :])
        return on_host(found)

    def _folds(self) -> list[Sketch]:
        counts = self.counts.tolist()
        firsts = self._borders
        places = accumulate(counts, initial=0)
        return [
            Sketch(first, size, _chunk_length(size, count), place, count)
            for size, count, first, place in zip(self._sizes, counts, firsts, places, strict=False)
            if size > _MIN_FOLDED * count
        ]

    def without_rests(self, rows: Rows, earlier: Rows | None) -> Rows | None:
        """Let an array that is zero in some rows alternate between its last two other samples.

        The first of these may be its `earlier` one; without any, the array becomes zero. The rows
        change in place, and the result is the next `earlier`.
        """
        if all(rows.take(self._starts, 1).ravel().tolist()):  # the usual case, decided quickly
            return earlier
        is_active = np.logical_or.reduceat(rows != 0, self._starts, axis=1)
        if is_active[1:].tobytes() == is_active[:-1].tobytes():
            return earlier
        latest = np.zeros(rows.shape[1]) if earlier is None else earlier.copy()
        for array in np.flatnonzero(is_active.any(axis=0) & ~is_active.all(axis=0)):
            at = slice(self._starts[array], self._starts[array] + self._lengths[array])
            *_, before, last = latest[at], *rows[is_active[:, array], at]
            rows[0::2, at] = before
            rows[1::2, at] = last if before.any() else 0
            latest[at] = last
        return latest


def _chunk_length(size: int, count: int) -> int:
    length = count * _MIN_FOLDED
    while length < min(size, max(count * _CHUNK_ROWS, size // _MAX_CHUNKS)):
        length *= 2
    return length


def _sample_of(sizes: NDArray[np.int64], total: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return ascending places in the vector, and the number of the array at each."""
    fewest = max(_FEWEST_OF_MANY, min(_FEWEST, _MOST // max(1, len(sizes))))
    counts = np.minimum(sizes, np.maximum(fewest, _SAMPLED * sizes // max(1, total)))
    arrays = np.arange(len(sizes)).repeat(counts)
    numbers = np.arange(len(arrays)) - (np.cumsum(counts) - counts)[arrays]
    places = (np.cumsum(sizes) - sizes)[arrays] + numbers * _SCATTER % sizes[arrays]
    return np.sort(places), arrays
