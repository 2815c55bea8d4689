"""A few successes that stand for a table, which may be too long to hold a second time."""

from array import array
from collections.abc import Iterable
from itertools import batched

from paropt_hpc.metaheuristics.history.record import Columns, Record

_SIZE = 256


class Excerpt:
    """Takes records in their order.

    Attributes
    ----------
    first_values : array of float
        The first value of each success.
    best : list of Record
        The best one of each objective.
    spread : list of Record
        All of them if they are few, and else some hundred at equal distances.
    """

    def __init__(self, columns: Columns) -> None:
        self._columns, self._stride = columns, 1
        self.first_values = array("d")
        self.best: list[Record] = []
        self.spread: list[Record] = []

    def add(self, records: Iterable[Record]) -> None:
        """Take further ones."""
        for batch in batched((one for one in records if one.values), _SIZE):
            self.spread += batch[-len(self.first_values) % self._stride :: self._stride]
            self.first_values.extend(one.values[0] for one in batch)
            self.best = self._columns.best_of_each([*self.best, *batch])
            if len(self.spread) > 2 * _SIZE:
                self.spread, self._stride = self.spread[::2], 2 * self._stride
