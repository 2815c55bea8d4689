"""Ends a run of gossip whose parameters have overflowed.

Entries that are not finite may be a mask or a bound. So the first parameters may have any, and
infinities may come later too. But an overflow turns into NaN in the next update, or else it has
huge numbers beside it.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DivergenceError, on_every_rank
from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import Vector, is_list, read_range
from paropt_hpc.kernels.arrays import to_host
from paropt_hpc.kernels.gpu import module as kernels
from paropt_hpc.kernels.memory import FLOATS
from paropt_hpc.kernels.nonfinite import FINITE, worst_entry

PAUSE = 20  # steps between two looks. A loop may undo a NaN itself, so one must be there in both.
_MAX_METRICS = 16  # an array of at most so many entries may hold a loss or a count
_HUGE = 1e19  # its square is beyond float32
_PART = 1 << 18  # entries that are counted at a time
_OVERFLOW = (
    "gossip has diverged: {} NaN or infinity in {} parameters; lower the learning rate, check the "
    "data, and resume from an earlier checkpoint"
)


def without_metrics(ranges: Sequence[range]) -> list[range]:
    """Return the arrays of a vector that are too long for metrics, or all if there is none."""
    return [one for one in ranges if len(one) > _MAX_METRICS] or list(ranges)


class Finiteness:
    """Checks vectors without copying them from a GPU."""

    def holds_for(self, vector: Vector) -> bool:
        """Return whether all entries are finite."""
        if device.is_device(vector) and (
            device.gpu_of(vector) is None or vector.dtype not in FLOATS
        ):
            return bool(np.isfinite(to_host(vector)).all())
        return worst_entry(vector) == FINITE


class _Count(NamedTuple):
    nonfinite: int = 0
    is_suspect: bool = False  # whether they are more than infinities amid ordinary numbers
    is_all: bool = False


class OverflowCheck:
    """Looks at the parameters in every `PAUSE`-th step, and at the mean that ends a run.

    Attributes
    ----------
    masked : int or None
        The entries of the first parameters that were not finite. A resumed run must be given it.
    """

    masked: int | None = None
    _is_flagged = False  # whether a GPU has seen an entry that is not finite
    _is_unanswered = False  # the flag arrives only if its stream is used again

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._finiteness = Finiteness()
        self._wait = 0
        self._has_found = False

    def is_due(self) -> bool:
        """Count a step, and return whether to `look` at it."""
        self._wait -= 1
        return self._wait < 0

    def look(self, params: Vector, ranges: Sequence[range]) -> None:
        """Raise DivergenceError and end the other ranks if these arrays overflowed; local."""
        is_calm = self.masked == 0 and not (self._has_found or self._is_flagged)
        is_calm, self._is_unanswered = is_calm and not self._is_unanswered, False
        self._wait, self._is_flagged = PAUSE - 1 - self._is_flagged, False
        if is_calm and (gpu := device.open_step()):  # whose flag costs no wait
            kernels.watch(params, 1)
            self._is_unanswered = True
            gpu.then(lambda: self._note_flag(gpu))
            return
        count = self._count(params, ranges)
        if self.masked is None:
            self.masked = 0 if count.is_all else count.nonfinite
        had_found, self._has_found = self._has_found, _overflowed(count, self.masked) > 0
        if had_found and self._has_found:
            reason = _OVERFLOW.format(f"rank {self._comm.rank} has", count.nonfinite - self.masked)
            if self._comm.size > 1:
                self._comm.interrupt(reason)
            raise DivergenceError(reason)

    def _note_flag(self, gpu: Any) -> None:
        self._is_unanswered = False
        if gpu.has_seen_nonfinite:
            self._wait, self._is_flagged = 0, True

    def check_mean(self, params: Vector, mean: Vector, ranges: Sequence[range]) -> None:
        """Raise on all ranks if the mean of their `params` has overflowed; collective."""
        if self.masked is None or not (count := self._count(mean, ranges)).is_suspect:
            return
        # The mean may have the masks of all ranks, whose sum would hide the overflow of one.
        own = _overflowed(self._count(params, ranges), self.masked)
        masks, extras = self._comm.gather_vectors([self.masked, own]).T
        of_mean = _overflowed(count, 0 if count.is_all else int(masks.sum()))
        if extra := max(of_mean, int(extras.max())):
            raise on_every_rank(DivergenceError(_OVERFLOW.format("the mean has", extra)))

    def _count(self, vector: Vector, ranges: Sequence[range]) -> _Count:
        if self._finiteness.holds_for(vector):
            return _Count()
        vector, ranges = vector if is_list(vector) else to_host(vector), without_metrics(ranges)
        nonfinite, is_suspect = 0, False
        for one in ranges:
            for first in range(one.start, one.stop, _PART):
                part = read_range(vector, first, min(_PART, one.stop - first))
                is_finite = np.isfinite(part)
                nonfinite += part.size - int(np.count_nonzero(is_finite))
                is_suspect |= bool(np.isnan(part).any() or (abs(part[is_finite]) > _HUGE).any())
        is_all = nonfinite == sum(map(len, ranges))
        return _Count(nonfinite, is_suspect or is_all, is_all)


def _overflowed(count: _Count, masked: int) -> int:
    return max(0, count.nonfinite - masked) if count.is_suspect else 0
