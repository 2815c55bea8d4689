"""The moves of one shared chain among numbers, choices and bits.

*Wide* and *narrow* moves change one variable, as in `_chain_moves`. Valleys and constraints that do
not follow the axes need two more kinds: one changes a *pair* of variables, and one goes *along* the
direction from an earlier point of the chain, like the pattern move of R. Hooke and T. A. Jeeves,
"Direct search solution of numerical and statistical problems", Journal of the ACM 8, 1961.
"""

import numpy as np

from paropt_hpc.metaheuristics.algorithms._chain_moves import FIRST_STEP, ChainMoves
from paropt_hpc.metaheuristics.space import Rows, Space

_WIDE, _NARROW, _PAIR, _ALONG = range(4)
_SHARES = np.cumsum([0.35, 0.25, 0.1])  # of the first three kinds
# Logarithms of the factors on a step, after a fall and otherwise.
_SHARED_GROW, _SHARED_SHRINK = 0.6, -0.2
_MIN_STEP = 1e-12  # relative to the range
_TRAIL, _MAX_TRAIL = 30, 1 << 17  # points for each variable, and numbers in all


class NumberMoves(ChainMoves):
    """Draws neighbors of a row. What they learn is kept by the caller, in `steps` and `trail`."""

    def __init__(self, space: Space) -> None:
        super().__init__(space)
        self._space = space
        self._kinds = self._moved = np.empty(0, np.intp)  # of the last trials

    def draw(
        self, row: Rows, count: int, steps: Rows, trail: Rows, rng: np.random.Generator
    ) -> Rows:
        """Return neighbors; `trail` has earlier points of the chain, the newest first."""
        n, x = len(row), np.tile(row, (count, 1))
        pick, back = rng.random((2, count))
        kinds = self._kinds = np.searchsorted(_SHARES, pick * (1 if len(trail) else _SHARES[-1]))
        first, second = rng.integers(n, size=(2, count))
        self._moved = first
        sizes = np.where(kinds == _NARROW, steps[first], FIRST_STEP) * rng.standard_cauchy(count)
        if (pairs := np.flatnonzero(kinds == _PAIR)).size:
            # Neither variable's own step tells how far both can go together.
            sizes[pairs] *= (steps[first[pairs]].clip(max=1e-3) / FIRST_STEP) ** back[pairs]
            self._shift(x, pairs, second[pairs], sizes[pairs] * rng.normal(size=pairs.size), rng)
        some = np.flatnonzero(kinds != _ALONG)
        self._shift(x, some, first[some], sizes[some], rng)
        if (along := np.flatnonzero(kinds == _ALONG)).size:
            ages = (len(trail) ** back[along]).astype(np.intp)
            lengths = rng.lognormal(-1, 1, (along.size, 1))
            way = (row - trail[ages - 1]) * lengths * self._is_number
            x[along] = self._space.clip(row + way)
        return np.where(np.isfinite(x), x, row)  # a step can overflow between enormous bounds

    def wide_rises(self, rises: Rows) -> Rows:
        """Return those of the last trials that do not adapt, and so tell how hot the chain is."""
        return rises[-len(self._kinds) :][self._kinds == _WIDE]

    def adapted(self, steps: Rows, rises: Rows) -> Rows:
        """Return the steps after the last trials; one that has vanished begins anew."""
        is_narrow = self._kinds == _NARROW
        changes = np.where(rises[-len(is_narrow) :][is_narrow] < 0, _SHARED_GROW, _SHARED_SHRINK)
        steps = steps * np.exp(np.bincount(self._moved[is_narrow], changes, len(steps)).clip(-1, 1))
        return np.where(steps < _MIN_STEP, FIRST_STEP / 10, np.minimum(steps, 1))


def extended(trail: Rows, row: Rows) -> Rows:
    """Return a trail with one more point, and without the oldest if it is too long."""
    return np.vstack([row, trail[: max(1, min(_TRAIL * len(row), _MAX_TRAIL // len(row)))]])
