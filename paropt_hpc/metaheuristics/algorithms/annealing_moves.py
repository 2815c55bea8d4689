"""The built-in moves of annealing, among numbers, choices, bits and permutations.

A *narrow* move changes a number by the chain's own step for it. That step grows if the move is
accepted, and else shrinks and turns around (H. H. Rosenbrock, "An automatic method for finding the
greatest or least value of a function", Computer Journal 3, 1960). All other moves are *wide*: they
do not adapt, so only their rises tell whether a chain is hot.

One shared chain has two more kinds, for valleys and constraints that do not follow the axes. One
changes a *pair* of variables, and one goes *along* the direction from an earlier point of the
chain, like the pattern move of R. Hooke and T. A. Jeeves, "Direct search solution of numerical and
statistical problems", Journal of the ACM 8, 1961.
"""

from typing import NamedTuple

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.reference.annealing_moves import BIT_MOVES, ORDER_MOVES
from paropt_hpc.metaheuristics.algorithms.algorithm import Array
from paropt_hpc.metaheuristics.space import Rows, Space

FIRST_STEP = 0.1  # relative to the range, as all steps
_WIDE_STEP = 0.15
_MIN_STEP = 1e-12
_GROW, _SHRINK = 1.7, -0.65
_EXCHANGES = 0.6  # share of the flips that also flip a bit of the other value

KINDS = BIT_MOVES.stop
_EVEN = 0.15  # share of the trials that go to all kinds alike
_MENU = 512  # entries, which the kinds share by their chances

_WIDE, _NARROW, _PAIR, _ALONG = range(4)
_SHARES = np.cumsum([0.35, 0.25, 0.1])  # of the first three kinds
# Logarithms of the factors on a step, after a fall and otherwise.
_SHARED_GROW, _SHARED_SHRINK = 0.6, -0.2
_TRAIL, _MAX_TRAIL = 30, 1 << 17  # points for each variable, and numbers in all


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


class BuiltInMoves:
    """Draws neighbors of a row; raises ConfigError for a space that has no such moves."""

    def __init__(self, space: Space, rng: np.random.Generator) -> None:
        self._is_order = space.is_only("permutation") and len(space.variables) == 1
        if not self._is_order and (space.levels != 2).any():
            found = ", ".join(one.kind for one in list(space.variables.values())[:5])
            raise ConfigError(
                f"'shared-sa' has moves for a permutation only if it is alone, got {found}; "
                "set its option move, or use 'sa' or 'ga'"
            )
        self._kinds = np.array(ORDER_MOVES if self._is_order else BIT_MOVES, np.uint32)
        self._low, self._high = space.snapped(space.lower), space.snapped(space.upper)
        self._elements, self._offsets = (rng.permutation(space.dimension) for _ in range(2))

    def survey(self, begin: int, count: int) -> Rows:
        """Return up to `count` rows of a random Latin square, from row `begin` on; none for bits.

        Together its rows put every element in every place. Moves would take long to find the one
        that a penalty asks for, such as the first city of a tour.
        """
        n = len(self._elements)
        shifts = np.arange(begin, min(begin + count, n if self._is_order else 0))
        return self._elements[(self._offsets + shifts[:, None]) % n].astype(np.float64)

    def menu(self, gains: Rows, tries: Rows, jumps: float) -> Array:
        """Return the kinds, each repeated in proportion to its gain per try.

        This is probability matching; see D. Thierens, "An adaptive pursuit strategy for allocating
        operator probabilities", GECCO 2005. A share `jumps` is set aside for the move that
        changes few to all places.
        """
        rates = (gains[self._kinds] + 1e-9) / (tries[self._kinds] + 1)
        chances = _EVEN / len(rates) + (1 - _EVEN) * rates / rates.sum()
        chances *= 1 - jumps
        chances[-1] += jumps
        return np.repeat(self._kinds, np.rint(_MENU * chances).astype(int))

    def draw(self, row: Rows, count: int, menu: Array, key: int, tags: Array) -> tuple[Rows, Array]:
        """Return neighbors and the kinds of their moves; enter them into the hash table `tags`."""
        x = (row if self._is_order else row == self._high).astype(np.uint32)
        trials, kinds = np.empty((count, len(row)), np.uint32), np.empty(count, np.uint32)
        implementation().propose_moves(x, menu, key, tags, trials, kinds)
        rows = trials if self._is_order else np.where(trials, self._high, self._low)
        return rows.astype(np.float64), kinds


def combined(before: Rows, after: Rows, others: Rows) -> list[Rows]:
    """Return `after` with more and more of the moves from `before` to `others`.

    A move is left out if its places have changed already, so a permutation stays one.
    """
    rows = [after]
    for other, places in zip(others, others != before, strict=True):
        if (rows[-1][places] == before[places]).all():
            rows.append(np.where(places, other, rows[-1]))
    return rows[1:]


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
