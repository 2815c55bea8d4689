"""Flips a bit together with the numbers that a constraint ties to it, wherever those must go.

Once a distribution has narrowed, a flip alone is infeasible, or gains nothing. So each value of a
switch keeps its best point, its *rival*, and some generations breed these instead of sampling.
That begins when a probe has shown that the switches change the violation.
"""

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.metaheuristics.algorithms._switches import Indicators
from paropt_hpc.metaheuristics.space import Rows, Space

_PROBES = 1, 9, 33, 129, 513  # generations; some constraints are violated only near the minimum
_PATIENCE = 100  # children for each switch that must fail to lengthen the pause by a generation
_GRAFTED = 0.5  # share of the children that start from the best point; half of these are mutated
_SWAPPED = 0.3  # share of the children with a second flip, as a limit on the sum of bits needs
_STEPS = -2.0, -0.3  # decimal logarithms of the least and the greatest step, relative to the range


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
