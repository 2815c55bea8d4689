"""Lets a variable of two values switch a real off, as by the constraint ``x <= 100 * is_on``.

Such a real is feasible only exactly on its bound, where a reflected sample never is. So as long as
a value of a switch has been in no feasible point, its samples try bounds at random. From then on
the value *holds* a real on a bound, until a feasible point with that value has it anywhere else.
Bits that switch nothing soon hold nothing, and leave the samples as they are.
"""

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.metaheuristics.space import Rows, Space

#: For each value of each switch, and each real: the bound that holds it, `_FREE` or `_UNKNOWN`.
Holds = NDArray[np.int8]

_LOWER, _FREE, _UPPER, _UNKNOWN = -1, 0, 1, 2
_TRYING = 0.5  # share of the samples with an unknown value
_NEARNESS = 3  # a real tries a bound with this power of its closeness to it, which is from 0 to 1
_HELD = 0.9  # share of the samples; the others show if a real was on its bound only by chance
_MAX_PAIRS = 1 << 19  # of a switch and a variable; with more, all samples stay as they are


class Indicators:
    """Learns and applies the `Holds` of a space."""

    def __init__(self, space: Space) -> None:
        self._space = space
        self._reals = np.flatnonzero(np.isinf(space.levels))
        switches = np.flatnonzero(space.levels == 2)
        are_few = len(switches) * space.dimension <= _MAX_PAIRS
        #: those of the switches
        self.columns = switches if are_few else switches[:0]
        self._lower = space.lower[self._reals]
        self._upper = space.upper[self._reals]
        self._first = space.vectors(space.lower, fixed=False)[self.columns]

    def unknown(self) -> Holds:
        """Return the holds before any feasible point."""
        return np.full((2 * len(self.columns), len(self._reals)), _UNKNOWN, np.int8)

    def held(self, rows: Rows, holds: Holds, rng: np.random.Generator) -> Rows:
        """Return rows with most of the held reals on their bounds, and some others for a try."""
        values = self.values(rows)
        reals = rows[:, self._reals]
        is_trying = (values @ (holds == _UNKNOWN)) & (rng.random((len(rows), 1)) < _TRYING)
        place = (reals - self._lower) / (self._upper - self._lower)
        draws = rng.random(reals.shape)
        reals = np.where(is_trying & (draws < (1 - place) ** _NEARNESS), self._lower, reals)
        reals = np.where(is_trying & (1 - draws < place**_NEARNESS), self._upper, reals)
        is_held = rng.random(reals.shape) < _HELD
        for side, bound in (_UPPER, self._upper), (_LOWER, self._lower):
            reals = np.where(is_held & (values @ (holds == side)), bound, reals)
        rows = rows.copy()
        rows[:, self._reals] = reals
        return rows

    def learned(self, holds: Holds, feasible: Rows) -> Holds:
        """Return the holds that agree with some further feasible rows."""
        values = self.values(feasible).T
        reals = feasible[:, self._reals]
        is_off_lower = values @ (reals != self._lower)
        is_off_upper = values @ (reals != self._upper)
        sides = np.select([~is_off_lower, ~is_off_upper], [_LOWER, _UPPER], _FREE)
        agreed = np.where((holds == _UNKNOWN) | (holds == sides), sides, _FREE)
        return np.where(values.any(axis=1, keepdims=True), agreed, holds).astype(np.int8)

    def values(self, rows: Rows) -> NDArray[np.bool_]:
        """Return whether each row has each value of each switch, shape (m, 2 switches)."""
        is_first = self._space.vectors(rows, fixed=False)[:, self.columns] == self._first
        return np.hstack([is_first, ~is_first])

    def flipped(self, rows: Rows, where: NDArray[np.bool_] | bool = True) -> Rows:
        """Return rows with the other value of all switches, or `where`, shape (m, switches)."""
        lower = self._space.lower[self.columns]
        upper = self._space.upper[self.columns]
        is_first = self.values(rows)[:, : len(self.columns)]
        # The middle of each value's part of the range, where a distribution may be centered.
        others = lower + np.where(is_first, 0.75, 0.25) * (upper - lower)
        rows = rows.copy()
        rows[:, self.columns] = np.where(where, others, rows[:, self.columns])
        return rows
