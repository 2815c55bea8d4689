"""What the samples of the `noise` watch say of an array, beside its noise: its signs and its range.

Four bits round small entries to zero or across it. That ruins a second moment, by which a loop
divides. And without reference vectors they compute in float32, which loses very small and very
large numbers.
"""

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.exchange.quantized.changes.rule import LARGEST_ORDINARY, LEAST_ORDINARY
from paropt_hpc.exchange.quantized.changes.samples import Rows, Sampler
from paropt_hpc.kernels._array_list import Vector, read_range
from paropt_hpc.kernels.arrays import namespace

Sums = NDArray[np.float64]

_MIN_UNSIGNED = 32  # samples of one sign, which are no chance
_NEGLIGIBLE = 1e-6  # of an array's peak; a variance can be negative by a rounding error
_CHUNK = 1 << 20  # entries that a scan reads at a time
_TINY_VOTE = 2.0**-40  # those of all ranks together stay below one ordinary vote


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
    def in_doubt(self) -> list[int]:
        """The numbers of the arrays that have not shown both signs."""
        return [array for array, count in enumerate(self.signs) if count is not None]

    def unfit_for_references(self, dtype: np.dtype[Any]) -> "ArrayStatistics":
        """Return those that references in this dtype cannot serve. They do keep positive entries so."""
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
        in_doubt = self.in_doubt
        counts = sampler.by_array(np.add, abs(np.sign(rows))).sum(axis=0) if in_doubt else 0 * lows
        for array in in_doubt if source is not None else ():
            at = sampler.range_of(array)
            if min(highs[array], lows[array]) <= 0 and at.stop - at.start > sampler.counts[array]:
                high, low, counts[array] = _scanned(source, at)
                highs[array], lows[array] = max(highs[array], high), max(lows[array], low)
        peaks = np.maximum(highs, lows)
        votes = np.where(peaks < LEAST_ORDINARY, _TINY_VOTE * (peaks > 0), 1)
        votes[peaks > LARGEST_ORDINARY] = np.inf
        signs = counts * (np.array([highs, lows]) > _NEGLIGIBLE * peaks)
        return np.append(votes, signs[:, in_doubt])

    def updated(self, sums: Sums) -> "ArrayStatistics":
        """Return the traits after the evidence of all ranks. Zeros change nothing."""
        arrays = len(self.signs)
        votes = zip(sums[:arrays].tolist(), self.extreme, strict=True)
        extreme = [not 1 <= vote < np.inf if vote else old for vote, old in votes]
        signs = self.signs.copy()
        for array, counts in zip(self.in_doubt, sums[arrays:].reshape(2, -1).T, strict=True):
            old = signs[array] or 0
            positive, negative = int(counts[0]) + max(old, 0), int(counts[1]) + max(-old, 0)
            signs[array] = None if positive and negative else positive - negative
        return ArrayStatistics(signs, extreme)


def _scanned(source: Vector, at: slice) -> tuple[float, float, int]:
    """Return the largest finite entry of a range, minus its least, and how many are not zero."""
    high, low, count = 0.0, 0.0, 0
    for first in range(at.start, at.stop, _CHUNK):
        chunk = read_range(source, first, min(_CHUNK, at.stop - first))
        xp = namespace(chunk)
        chunk = xp.where(xp.isfinite(chunk), chunk, 0)
        high, low = max(high, float(chunk.max())), max(low, -float(chunk.min()))
        count += int(xp.count_nonzero(chunk))
    return high, low, count
