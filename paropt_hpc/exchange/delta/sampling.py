"""Samples of the arrays, a few entries or sums of all, and the signs and ranges that they show.

Four bits round small entries to zero or across it. That ruins a second moment, by which a loop
divides. And without reference vectors they compute in float32, which loses very small and very
large numbers.
"""

from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.exchange.delta.thresholds import LARGEST_ORDINARY, LEAST_ORDINARY
from paropt_hpc.kernels.array_list import Vector, read_range
from paropt_hpc.kernels.arrays import Array, await_samples, sample
from paropt_hpc.kernels.device import is_device
from paropt_hpc.kernels.gpu import module as kernels
from paropt_hpc.kernels.sketch import Sketch, fold

Rows = NDArray[np.float64]  # a row for each step, and a column for each place

_SAMPLED = 512  # entries, which the arrays share by their sizes
_MIN_SAMPLED = 128  # of one array, unless all would then exceed _MAX_SAMPLED
_MAX_SAMPLED = 8192
_MIN_OF_MANY = 16
_SCATTER = 2654435761  # a prime; a small stride could meet the same column of every row
_MIN_FOLDED = 16  # entries for each sum; the sample of a shorter array misses little
_CHUNK_ROWS = 64  # of a fold's sums, which stay in the cache
_MAX_CHUNKS = 64  # of an array, since the host adds each by a call

Sums = NDArray[np.float64]

_MIN_UNSIGNED = 32  # samples of one sign, which are no chance
_NEGLIGIBLE = 1e-6  # of an array's peak; a variance can be negative by a rounding error
_CHUNK = 1 << 20  # entries that a scan reads at a time
_TINY_VOTE = 2.0**-40  # those of all ranks together stay below one ordinary vote


class Sampler:
    """Has fixed places in each array of these `sizes`.

    Attributes
    ----------
    places : array
        In the vector, ascending.
    arrays, counts : ndarray
        The number of the array at each place, and the places of each array.
    """

    def __init__(self, sizes: list[int]) -> None:
        self.places, self.arrays = _sample_of(np.array(sizes, np.int64), sum(sizes))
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
        taken, sums = sample(source, self.places), np.zeros(len(self.arrays), source.dtype)
        fold(source, self._folds(), sums)
        await_samples()
        return np.concatenate([taken, sums])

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
    fewest = max(_MIN_OF_MANY, min(_MIN_SAMPLED, _MAX_SAMPLED // max(1, len(sizes))))
    counts = np.minimum(sizes, np.maximum(fewest, _SAMPLED * sizes // max(1, total)))
    arrays = np.arange(len(sizes)).repeat(counts)
    numbers = np.arange(len(arrays)) - (np.cumsum(counts) - counts)[arrays]
    places = (np.cumsum(sizes) - sizes)[arrays] + numbers * _SCATTER % sizes[arrays]
    return np.sort(places), arrays


class ArrayStatistics(NamedTuple):
    """They have an item for each array, and are equal on all ranks. JSON can store the lists."""

    signs: list[int | None]  # the positive samples or minus the negative ones; None after both
    extreme: list[bool]

    @classmethod
    def unknown(cls, arrays: int) -> "ArrayStatistics":
        """Return those before the first sample."""
        return cls([0] * arrays, [False] * arrays)

    @property
    def unsigned(self) -> list[bool]:
        """Whether each array has proved to have only one sign."""
        return [abs(count or 0) >= _MIN_UNSIGNED for count in self.signs]

    @property
    def undecided(self) -> list[int]:
        """The numbers of the arrays that have not shown both signs."""
        return [array for array, count in enumerate(self.signs) if count is not None]

    def unfit_for_references(self, dtype: np.dtype[Any]) -> "ArrayStatistics":
        """Return those that references in this dtype cannot serve. They keep entries positive."""
        extreme = [one and dtype != np.float64 for one in self.extreme]
        return ArrayStatistics([min(count or 0, 0) for count in self.signs], extreme)

    def evidence(self, sampler: Sampler, rows: Rows, source: Vector | None) -> Sums:
        """Return this rank's terms of the sums for `updated`.

        A sample misses rare signs and sparse entries. So with a `source`, it scans the arrays whose
        sample leaves a doubt.
        """
        rows = np.where(np.isfinite(rows), rows, 0)
        highs = sampler.by_array(np.maximum, rows).max(axis=0)
        lows = -sampler.by_array(np.minimum, rows).min(axis=0)
        undecided = self.undecided
        counts = sampler.by_array(np.add, abs(np.sign(rows))).sum(axis=0) if undecided else 0 * lows
        for array in undecided if source is not None else ():
            at = sampler.range_of(array)
            if min(highs[array], lows[array]) <= 0 and at.stop - at.start > sampler.counts[array]:
                high, low, counts[array] = _scanned(source, at)
                highs[array], lows[array] = max(highs[array], high), max(lows[array], low)
        peaks = np.maximum(highs, lows)
        votes = np.where(peaks < LEAST_ORDINARY, _TINY_VOTE * (peaks > 0), 1)
        votes[peaks > LARGEST_ORDINARY] = np.inf
        signs = counts * (np.array([highs, lows]) > _NEGLIGIBLE * peaks)
        return np.append(votes, signs[:, undecided])

    def updated(self, sums: Sums) -> "ArrayStatistics":
        """Return the traits after the evidence of all ranks. Zeros change nothing."""
        arrays = len(self.signs)
        votes = zip(sums[:arrays].tolist(), self.extreme, strict=True)
        extreme = [not 1 <= vote < np.inf if vote else old for vote, old in votes]
        signs = self.signs.copy()
        for array, counts in zip(self.undecided, sums[arrays:].reshape(2, -1).T, strict=True):
            old = signs[array] or 0
            positive, negative = int(counts[0]) + max(old, 0), int(counts[1]) + max(-old, 0)
            signs[array] = None if positive and negative else positive - negative
        return ArrayStatistics(signs, extreme)


def _scanned(source: Vector, at: slice) -> tuple[float, float, int]:
    """Return the largest finite entry of a range, minus its least, and how many are not zero."""
    if is_device(source):
        return kernels.survey(source[at], 1)[1:4]
    high, low, count = 0.0, 0.0, 0
    for first in range(at.start, at.stop, _CHUNK):
        chunk = read_range(source, first, min(_CHUNK, at.stop - first))
        chunk = np.where(np.isfinite(chunk), chunk, 0)
        high, low = max(high, float(chunk.max())), max(low, -float(chunk.min()))
        count += int(np.count_nonzero(chunk))
    return high, low, count
