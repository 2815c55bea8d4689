"""The latest evaluations of a search as arrays in memory, for the result of `minimize`."""

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

import numpy as np

from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.objectives.evaluation import SKIPPED, Results
from paropt_hpc.metaheuristics.space import Rows, Space

#: in all points and values together; every rank gets a copy
MAX_NUMBERS = 1_000_000


class LatestEvaluations:
    """Has a line for each evaluation: its row, then `width` values, which are NaN if it failed."""

    def __init__(self, space: Space, width: int) -> None:
        self.space, self.width = space, width
        self._limit = max(1, MAX_NUMBERS // (space.dimension + width))
        self._blocks = deque([np.empty((0, space.dimension + width))])
        self._count = 0  # of their lines

    @property
    def lines(self) -> Rows:
        """The lines, oldest first."""
        return np.concatenate(self._blocks)[-self._limit :]

    def add(self, x: Rows, values: Rows) -> None:
        """Append rows, shape (m, d), with their values, shape (m, width)."""
        blocks, limit = self._blocks, self._limit
        blocks.append(block := np.concatenate((x[-limit:], values[-limit:]), 1))
        self._count += len(block)
        while self._count - len(blocks[0]) >= limit:
            self._count -= len(blocks.popleft())

    def add_records(self, records: Sequence[Record]) -> None:
        """Append records by their numbers, since the order in which they end is chance."""
        if latest := sorted(records, key=lambda one: one.number)[-self._limit :]:
            failed = [np.nan] * self.width
            values = np.array([one.values or failed for one in latest])
            self.add(np.array([one.row for one in latest]), values)

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Take what is noted for this space; a search within the objective has another one."""
        token = _LISTENER.set(self)
        try:
            yield
        finally:
            _LISTENER.reset(token)


_LISTENER: ContextVar[LatestEvaluations | None] = ContextVar("latest_evaluations", default=None)


def note_generation(space: Space, x: Rows, places: Sequence[int], results: Results) -> None:
    """Note the results of those rows of a generation that are at `places`."""
    if (latest := _LISTENER.get()) is None or latest.space is not space or not places:
        return
    rows, values = x if len(places) == len(x) else x[places], results.columns()
    if SKIPPED in results.status.tobytes():
        rows, values = rows[results.status != SKIPPED], values[results.status != SKIPPED]
    latest.add(rows, values)


def note_records(space: Space, records: Sequence[Record]) -> None:
    """Note evaluations that have ended."""
    if (latest := _LISTENER.get()) is not None and latest.space is space:
        latest.add_records(records)
