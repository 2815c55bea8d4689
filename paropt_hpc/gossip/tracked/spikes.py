"""Keeps a spike of one rank's gradient out of the tracking; no MPI.

The offsets would spread a spike over dozens of steps, and clipping each of these does not undo it.
So a gradient that is far above the recent ones is scaled down to their size. That is a bias if
spikes are frequent, and then only all-reduce is right.

A *level* is the exponent of the lowest power of two above all entries. The pass that looks for
entries that are not finite also compares them with it.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable
from functools import partial
from typing import Any

import numpy as np

from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.gpu import module as kernels
from paropt_hpc.kernels.nonfinite import FINITE, worst_entry

_MAX_RISE = 3  # of the level in a step
_MAX_FALL = 2  # of the level in a measurement
_MAX_LENGTH = 3  # in steps; a rise that lasts longer is the new level
_FREQUENT, _SPAN = 3, 1024  # spikes within so many steps


class SpikeGuard:
    """Follows the level of one rank's gradients.

    Attributes
    ----------
    level : float
        The highest of the recent ones, or minus infinity while all gradients have been zero.
    """

    level: float
    _length: int
    _spikes: list[int]

    def __init__(self) -> None:
        self.load_state_dict({})

    @property
    def is_frequent(self) -> bool:
        """Whether there have been too many spikes to leave them out."""
        return len(self._spikes) == _FREQUENT and self._spikes[-1] - self._spikes[0] < _SPAN

    def excess(self, gradient: Vector) -> int | None:
        """Return how often to halve a gradient, or None if it is not finite."""
        length, self._length, gradient = self._length, 0, _peak_on_gpu(gradient)
        if self._is_below(gradient, self.level):
            return 0
        if (found := self._level_of(gradient)) is None:
            self._length = length
            return None
        if self.level > -math.inf and found > self.level + _MAX_RISE and length < _MAX_LENGTH:
            self._length = length + 1
            return int(found - self.level)
        self.level = float(found)
        return 0

    def begin_guard(self, gradient: Vector, *, is_tracked: bool) -> Vector:
        """Let a GPU halve a spike in place; return what stands for the gradient after its wait.

        A gradient that is not finite becomes all NaN. Unless it `is_tracked`, that becomes zeros,
        and a spike stays.
        """
        may_halve = is_tracked and self.level > -math.inf and self._length < _MAX_LENGTH
        level, peak = int(self.level) if may_halve else 2**30, np.zeros(1, np.uint64)
        kernels.guard(gradient, level + _MAX_RISE, level, math.nan if is_tracked else 0, peak)
        return peak.view(gradient.dtype)[:1]

    def first_excess(self, levels: Iterable[float]) -> int:
        """Do the same for the first gradient, given the `level` of each rank after `excess`."""
        others = sorted(one for one in levels if one > -math.inf)[-2:]
        if not others or -math.inf < self.level <= others[0] + _MAX_RISE:
            return 0
        excess, self.level = max(0.0, self.level - others[0]), others[0]
        self._length = int(excess > 0)
        return int(excess)

    def count(self, step: int) -> None:
        """Note that an `excess` is left out of this step's result."""
        if self._length == 1 and not self.is_frequent:
            self._spikes = [*self._spikes, step][-_FREQUENT:]

    def lower(self, gradient: Vector) -> None:
        """Let the level fall toward that of a gradient, unless this is zero."""
        fall, gradient = 0, _peak_on_gpu(gradient)
        while fall < _MAX_FALL and self._is_below(gradient, self.level - fall - 1):
            fall += 1
        if fall and not self._is_below(gradient, -math.inf):
            self.level -= fall

    def _level_of(self, gradient: Vector) -> int | None:
        """Return that of a gradient above the `level`, or None if it is not finite."""
        is_below, numbers = partial(self._is_below, gradient), np.finfo(gradient.dtype)
        if self.level > -math.inf and is_below(self.level + 1):
            return int(self.level) + 1
        if not is_below(numbers.maxexp):
            return None
        levels = range(numbers.minexp, numbers.maxexp + 1)
        return levels[bisect_left(levels, True, key=is_below)]

    def _is_below(self, vector: Vector, level: float) -> bool:
        """Return whether all magnitudes are below 2**level; subnormal numbers count as zero."""
        numbers = np.finfo(vector.dtype)
        limit = 2.0 ** max(level, numbers.minexp) if level < numbers.maxexp else math.inf
        return worst_entry(vector, [(vector.size, limit)]) == FINITE

    def state_dict(self) -> dict[str, Any]:
        """Return the level and the last spikes."""
        spikes = np.array(self._spikes, np.int64)
        return {"level": self.level, "length": self._length, "spikes": spikes}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state, or without one take the level of the next gradient."""
        self.level = float(state.get("level", -math.inf))
        self._length = int(state.get("length", 0))  # of the present spike
        self._spikes = [int(step) for step in state.get("spikes", ())]


def _peak_on_gpu(vector: Vector) -> Vector:
    """Return a vector of the host as it is, and for one on a GPU its largest magnitude."""
    if device.is_device(vector):
        return np.array(kernels.survey(vector, 1)[:1], vector.dtype)
    return vector
