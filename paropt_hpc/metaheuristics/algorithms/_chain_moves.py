"""The moves of steered annealing.

A *narrow* move changes a number by the chain's own step for it. That step grows if the move is
accepted, and else shrinks and turns around (H. H. Rosenbrock, "An automatic method for finding the
greatest or least value of a function", Computer Journal 3, 1960). All other moves are *wide*: they
do not adapt, so only their rises tell whether a chain is hot.
"""

from typing import NamedTuple

import numpy as np

from paropt_hpc.metaheuristics.algorithms.algorithm import Array
from paropt_hpc.metaheuristics.space import Rows, Space

FIRST_STEP = 0.1  # relative to the range, as all steps
_WIDE_STEP = 0.15
_MIN_STEP = 1e-12
_GROW, _SHRINK = 1.7, -0.65
_EXCHANGES = 0.6  # share of the flips that also flip a bit of the other value


class Moved(NamedTuple):
    """The narrow moves of a generation."""

    chains: Array
    columns: Array


class ChainMoves:
    """Moves the variables of a space other than permutations."""

    def __init__(self, space: Space) -> None:
        kinds = np.array(space.kinds)
        self._low, self._high = space.lower, space.upper
        self._spacing = (space.upper - space.lower) / space.levels
        self._columns = np.flatnonzero(kinds != "permutation")
        self._is_bit = (space.levels == 2) & (kinds != "permutation")
        self._is_choice = kinds == "categorical"
        self._is_number = np.isin(kinds, ("real", "integer")) & ~self._is_bit
        #: how many columns have narrow moves
        self.numbers = int(self._is_number.sum())

    def move(
        self,
        x: Rows,
        chains: Array,
        steps: Rows,
        rng: np.random.Generator,
        *,
        wide: float,
        pairs: float,
    ) -> Moved:
        """Move some rows of `x` in place; a share `pairs` of them in two variables."""
        if not chains.size:
            return Moved(chains, chains)
        pick, other, kind, paired = rng.random((4, chains.size))
        columns = self._columns[(pick * self._columns.size).astype(np.intp)]
        is_narrow = self._is_number[columns] & (kind >= wide)
        sizes = rng.standard_cauchy(chains.size)
        step = np.where(is_narrow, steps[chains, columns] * abs(sizes) ** 0.5, _WIDE_STEP * sizes)
        # On a constraint, or in a full knapsack, one variable must make room for another.
        is_bit = self._is_bit[columns]
        for i in np.flatnonzero(is_bit & (paired < _EXCHANGES)):
            self._flip_opposite(x[chains[i]], columns[i], other[i])
        self._shift(x, chains, columns, step, rng)
        if (twice := np.flatnonzero(~is_bit & (paired < pairs))).size:
            second = self._columns[(other[twice] * self._columns.size).astype(np.intp)]
            self._shift(x, chains[twice], second, step[twice] * rng.normal(size=twice.size), rng)
        return Moved(chains[is_narrow], columns[is_narrow])

    def adapt(self, steps: Rows, moved: Moved, accepted: Array) -> None:
        """Adapt the steps of the narrow moves in place; one that has vanished begins anew."""
        if not moved.chains.size:
            return
        step = steps[moved] * np.where(accepted[moved.chains], _GROW, _SHRINK)
        least = (self._spacing / (self._high - self._low))[moved.columns] / 2
        size = np.minimum(np.maximum(abs(step), least), 0.5)
        steps[moved] = np.copysign(np.where(size < _MIN_STEP, FIRST_STEP, size), step)

    def _flip_opposite(self, row: Rows, column: int, pick: float) -> None:
        is_set = 2 * row > self._low + self._high
        if (others := np.flatnonzero(self._is_bit & (is_set != is_set[column]))).size:
            other = others[int(pick * others.size)]
            row[other] = (self._low if is_set[other] else self._high)[other]

    def _shift(
        self, x: Rows, chains: Array, columns: Array, step: Rows, rng: np.random.Generator
    ) -> None:
        low, high, old = self._low[columns], self._high[columns], x[chains, columns]
        span = high - low
        new = old + np.copysign(np.maximum(abs(step) * span, self._spacing[columns]), step)
        new = low + abs((new - low + span) % (2 * span) - span)  # reflected at the bounds
        if self.numbers < self._columns.size:
            new = np.where(self._is_choice[columns], low + rng.random(chains.size) * span, new)
            new = np.where(self._is_bit[columns], np.where(2 * old > low + high, low, high), new)
        x[chains, columns] = np.fmin(new, high)  # between enormous bounds, an overflow gives NaN
