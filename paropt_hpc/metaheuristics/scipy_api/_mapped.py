"""The objective of `minimize` with `workers`, which passes on each result as it arrives."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import BrokenExecutor

import numpy as np

from paropt_hpc.metaheuristics.objectives._durations import allowed_seconds
from paropt_hpc.metaheuristics.objectives.evaluation import (
    SKIPPED,
    Objective,
    Results,
    Status,
    from_columns,
    note_failure,
)
from paropt_hpc.metaheuristics.objectives.numbering import number_of
from paropt_hpc.metaheuristics.scipy_api._tasks import with_number
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.runs.signals import stop_signal

#: Takes rows, and a function that says whether another may start; yields indices with results.
MapRows = Callable[[list[Rows], Callable[[], bool]], Iterator[tuple[int, Results]]]

_SETTLE = 0.25  # seconds in which a scheduler has signalled this process as well as its workers
_DIED = (
    "a worker process has died; likely f has crashed, has run out of memory, or uses threads or a "
    "GPU that were started before the fork, as a parallel Numba function that has been called; "
    "use workers=1, or mpiexec"
)


class MappedObjective:
    """An objective that hands each row to a worker.

    Parameters
    ----------
    single : Objective
        What the workers call.
    map_rows : callable
    count : callable
        Gets each row, shape (1, d), with its results; one thread at a time.
    workers : int
    kill : callable, optional
        Ends the workers.
    """

    repeatable = False
    #: see `Scalar.observer`
    observer: Callable[..., bool] | None = None
    has_observer = True

    def __init__(
        self,
        single: Objective,
        map_rows: MapRows,
        count: Callable[[Rows, Results], None],
        workers: int,
        kill: Callable[[], None] | None = None,
    ) -> None:
        self.outputs = single.outputs
        self.constrained = single.constrained
        self.workers = workers
        self.kill = kill
        self.seconds_allowed = allowed_seconds(single)
        self._map = map_rows
        self._count = count
        self._counting = threading.Lock()

    def __call__(self, x: Rows) -> Results:
        columns = np.full((len(x), self.outputs + self.constrained), np.nan)
        status = np.full(len(x), SKIPPED, np.uint8)
        texts, extras, seconds, goes_on = {}, {}, 0.0, True

        def may_start() -> bool:
            return goes_on and not stop_signal()

        for i, one in self._arriving(x, may_start):
            code, text = int(one.status[0]), one.texts.get(0, "")
            columns[i] = one.columns()[0]
            status[i] = code
            seconds += one.seconds
            if code:
                texts[i] = text
                note_failure(code, text)
            if own := [*(one.extras or {}).values()]:
                extras[i] = own[0]
            with self._counting:
                self._count(x[i : i + 1], one)
            if self.observer is not None:
                goes_on &= self.observer(i, columns[i], code, text, one.seconds, *own)
        return from_columns(columns, status, dict(sorted(texts.items())), seconds, self, extras)

    def _arriving(self, x: Rows, may_start: Callable[[], bool]) -> Iterator[tuple[int, Results]]:
        """Yield results, also for the rows of a dead worker; raising would strand other ranks."""
        rows = [with_number(row, number_of(i)) for i, row in enumerate(x[:, None])]
        missing = set(range(len(x)))
        try:
            for i, results in self._map(rows, may_start):
                missing.remove(i)
                yield i, results
        except BrokenExecutor:
            time.sleep(_SETTLE)
            if not stop_signal():
                yield from ((i, fatal(self, _DIED)) for i in sorted(missing))


def fatal(objective: Objective, cause: str) -> Results:
    """Return the results of a row that ends the search."""
    columns = np.full((1, objective.outputs + objective.constrained), np.nan)
    return from_columns(columns, np.array([Status.FATAL], np.uint8), {0: cause}, 0.0, objective)
