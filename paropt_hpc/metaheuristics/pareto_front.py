"""The Pareto front of a search with several objectives."""

from collections.abc import Sequence

import numpy as np

from paropt_hpc.metaheuristics.algorithms.algorithm import Array, blocks
from paropt_hpc.metaheuristics.algorithms.nsga2 import _dominated, non_dominated_ranks
from paropt_hpc.metaheuristics.history.record import Columns, Record
from paropt_hpc.metaheuristics.problem import point_keys, rows_of
from paropt_hpc.metaheuristics.space import Rows, Space

_MAX_POINTS, _MAX_NUMBERS = 10_000, 2_000_000  # that all islands keep together
_MAX_DISTANCES = 30_000_000  # that thinning may compute
_FEW = 256  # new points, which are compared with all others sooner than sorted


class Front:
    """The non-dominated points among all that were added, each once, in the order of their values.

    Its rows `x` and values `f`, of which smaller is better, are at first those of a `known` front.
    """

    def __init__(self, space: Space, outputs: int, known: tuple[Rows, Rows] | None = None) -> None:
        self._space = space
        self.x, self.f = known or (np.empty((0, space.dimension)), np.empty((0, outputs)))
        self._keys = self._keys_of(self.x)

    def _keys_of(self, x: Rows) -> Array:
        return np.frombuffer(b"".join(point_keys(self._space, x)), np.uint64)[::2]

    def add(self, x: Rows, f: Rows) -> None:
        """Add feasible points with finite values."""
        kept = _unbeaten(self.f, f)
        old, new = kept[: len(self.f)], kept[len(self.f) :]
        if new.any():
            self._keys = np.append(self._keys[old], self._keys_of(x[new]))
            self.x, self.f = np.vstack([self.x[old], x[new]]), np.vstack([self.f[old], f[new]])
            self._take(np.unique(self._keys, return_index=True)[1])

    def add_records(self, records: Sequence[Record], columns: Columns) -> tuple[Rows, Rows]:
        """Add the feasible successes; return the rows, and the values with the user's signs."""
        k = columns.outputs
        fit = [one for one in records if one.values and not any(one.values[k:])]
        f = np.reshape([one.values[:k] for one in fit], (-1, k))
        self.add(rows_of(fit, self._space), f * columns.signs)
        return self.x, self.f * columns.signs

    def bound(self, islands: int, returned: int) -> None:
        """Thin an island's front if it exceeds both its share and twice the `returned` length."""
        share = min(_MAX_POINTS, _MAX_NUMBERS // self._space.dimension) // islands
        if len(self.f) > (limit := max(share, 2 * returned)):
            self.thin(3 * limit // 4)

    def thin(self, count: int) -> None:
        """Keep `count` points: the best in each objective, and others that are evenly spread."""
        if len(self.f) > count:
            is_tie = np.append(False, (self.f[1:] == self.f[:-1]).all(axis=1))
            order, different = np.argsort(is_tie, kind="stable"), self.f[~is_tie]
            kept = order[_spread(different, count)] if len(different) > count else order[:count]
            self._take(kept)

    def _take(self, places: Array) -> None:
        places = places[np.lexsort(self.f[places].T[::-1])]
        self.x, self.f, self._keys = self.x[places], self.f[places], self._keys[places]


def pareto_front(
    records: Sequence[Record], columns: Columns, front: tuple[Rows, Rows] | None = None
) -> tuple[Rows, Rows]:
    """Return rows and values of the feasible non-dominated records, without duplicates.

    The best in the first objective comes first. The points of an earlier `front` compete with them.
    """
    known = front and (front[0], front[1] * columns.signs)
    return Front(columns.space, columns.outputs, known).add_records(records, columns)


def _unbeaten(old: Rows, new: Rows) -> Array:
    """Return which of the old and then the new values are not dominated; the old are a front."""
    f = np.vstack([old, new])
    if f.shape[1] == 2 and len(new) > _FEW:
        return np.asarray(non_dominated_ranks(f) == 0)
    kept = np.arange(len(f)) < len(old)
    for some in blocks(np.arange(len(old), len(f))):
        some = some[_dominated(f[some], np.vstack([f[kept], f[some]])) == 0]
        kept[kept] = _dominated(f[kept], f[some]) == 0
        kept[some] = True
    return kept


def _spread(f: Rows, count: int) -> Array:
    """Return the indices of the extremes of sorted values, then always of the farthest point."""
    chosen = [*dict.fromkeys(f.argmin(axis=0))][:count]
    if count * len(f) > _MAX_DISTANCES:
        rest = np.delete(np.arange(len(f)), chosen)
        evenly = np.linspace(0, len(rest) - 1, count - len(chosen), dtype=int)
        return np.append(chosen, rest[evenly])
    span = np.ptp(f / 2, axis=0)  # halves cannot overflow
    unit, distance = (f / np.where(span, span, 1)).T.copy(), np.full(len(f), np.inf)
    for i in range(count):
        if i == len(chosen):
            chosen.append(distance.argmax())
        distance = np.minimum(distance, ((unit - unit[:, chosen[i], None]) ** 2).sum(axis=0))
        distance[chosen[i]] = -1
    return np.array(chosen)
