"""Moves a bit together with the numbers that a constraint such as ``x <= 100 * is_on`` ties to it.

Such a real is feasible only exactly on its bound, where a reflected sample never is. So as long as
a value of a switch has been in no feasible point, its samples try bounds at random. From then on
the value *holds* a real on a bound, until a feasible point with that value has it anywhere else.
Bits that switch nothing soon hold nothing, and leave the samples as they are.

Other constraints tie numbers to a bit without a bound. Once a distribution has narrowed, a flip
alone is then infeasible, or gains nothing. So if a probe shows that switches change the violation,
each value keeps its best point, its *rival*, and some generations breed these instead of sampling.
"""

import math
from typing import NamedTuple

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

_PROBES = 1, 9, 33, 129, 513  # generations; some constraints are violated only near the minimum
_PATIENCE = 100  # children for each switch that must fail to lengthen the pause by a generation
_GRAFTED = 0.5  # share of the children that start from the best point; half of these are mutated
_SWAPPED = 0.3  # share of the children with a second flip, as a limit on the sum of bits needs
_STEPS = -2.0, -0.3  # decimal logarithms of the least and the greatest step, relative to the range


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


class Scored(NamedTuple):
    """Rows with their violations and values."""

    rows: Rows
    violation: Rows
    f: Rows

    def table(self) -> Rows:
        """Return violation, value and row side by side, best first and failures last."""
        violation = np.where(np.isfinite(self.f), self.violation, math.inf)
        return np.column_stack([violation, self.f, self.rows])[np.lexsort((self.f, violation))]


class IndicatorFlips:
    """Learns and breeds a `Scored.table` that has one line for each value of each switch."""

    def __init__(self, space: Space, switches: Indicators) -> None:
        self._space = space
        self._switches = switches
        self._count = len(switches.columns)
        is_number = np.isin(space.kinds, ("real", "integer"))
        self._numbers = np.flatnonzero(is_number & (space.levels > 2))

    def unknown(self) -> Rows:
        """Return the rivals before any evaluation."""
        return np.full((2 * self._count, 2 + self._space.dimension), math.inf)

    def learned(self, rivals: Rows, table: Rows) -> Rows:
        """Return the rivals after a generation."""
        values = self._switches.values(table[:, 2:])
        new = table[values.argmax(axis=0)]
        is_tie = new[:, 0] == rivals[:, 0]
        is_better = np.where(is_tie, new[:, 1] < rivals[:, 1], new[:, 0] < rivals[:, 0])
        return np.where((is_better & values.any(axis=0))[:, None], new, rivals)

    def probes_in(self, generation: int) -> bool:
        """Return whether a generation is a probe, as long as none has found a tie."""
        return bool(self._count) and generation in _PROBES

    def probe(self, samples: Rows) -> Rows:
        """Return samples whose last half repeats the first, with all switches flipped."""
        half = len(samples) // 2
        return np.vstack([samples[:-half], self._switches.flipped(samples[:half])])

    @staticmethod
    def are_tied(probe: Scored) -> bool:
        """Return whether the flips of a probe have changed a violation."""
        half = len(probe.f) // 2
        have_values = np.isfinite(probe.f[:half]) & np.isfinite(probe.f[-half:])
        are_equal = np.isclose(probe.violation[:half], probe.violation[-half:], rtol=1e-9, atol=0)
        return bool((have_values & ~are_equal).any())

    def pause(self, failed: int) -> int:
        """Return the generations until the next children, after so many that gained nothing."""
        return 1 + failed // (_PATIENCE * self._count)

    def children(
        self, rivals: Rows, best: Rows, leader: Rows, size: int, rng: np.random.Generator
    ) -> Rows:
        """Return rows that each have a value of a switch which the `leader` lacks.

        Each is the rival of that value, or the `best` row with some numbers of that rival.
        """
        switch = rng.permutation(max(self._count, size))[:size] % self._count
        value = switch + self._count * self._switches.values(leader[None])[0, switch]
        parents = np.where(np.isfinite(rivals[value, 1:2]), rivals[value, 2:], best)
        draws = rng.random((size, 1))
        rows = np.where((draws > _GRAFTED) | self._some_numbers(size, rng), parents, best)
        steps = 10 ** rng.uniform(*_STEPS, (size, 1)) * rng.normal(size=rows.shape)
        steps *= (draws > _GRAFTED / 2) & self._some_numbers(size, rng)
        rows = self._space.clip(rows + steps * (self._space.upper - self._space.lower))
        each = np.arange(size)
        flips = np.zeros((size, self._count), bool)
        flips[each, rng.integers(self._count, size=size)] = rng.random(size) < _SWAPPED
        flips[each, switch] = ~self._switches.values(rows)[each, value]
        return self._switches.flipped(rows, flips)

    def _some_numbers(self, size: int, rng: np.random.Generator) -> NDArray[np.bool_]:
        """Return a mask with random numeric columns in each row: mostly few, sometimes all."""
        count = len(self._numbers)
        picks = np.floor((count + 1) ** (rng.random((size, 1)) ** 2))
        mask = np.zeros((size, self._space.dimension), bool)
        mask[:, self._numbers] = rng.permuted(np.arange(count) < picks, axis=1)
        return mask
