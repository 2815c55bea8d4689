"""The native moves of permutations and bit strings, and the choice among them."""

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.reference.moves import BIT_MOVES, ORDER_MOVES
from paropt_hpc.metaheuristics.algorithms.algorithm import Array, Rows
from paropt_hpc.metaheuristics.space import Space

KINDS = BIT_MOVES.stop
_EVEN = 0.15  # share of the trials that go to all kinds alike
_MENU = 512  # entries, which the kinds share by their chances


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
