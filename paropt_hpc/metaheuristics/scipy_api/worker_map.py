"""The objective of `minimize` with `workers`: sends rows to a `map`, and passes on each result.

A sampler calls `map` from several threads at once. Many pools then return a result to whichever
call asks first. So each result carries its row, and is passed on to its owner.
"""

import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import BrokenExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from paropt_hpc.metaheuristics.objectives import evaluation
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Results, Status, from_columns
from paropt_hpc.metaheuristics.objectives.evaluation_number import Number, number_of, numbered
from paropt_hpc.metaheuristics.objectives.timeouts import allowed_seconds
from paropt_hpc.metaheuristics.scipy_api.constraints import SciPyConstraints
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
# How PyTorch, CuPy, JAX and Numba report that the parent of a process has started CUDA.
_FORKED_CUDA = re.compile(
    r"CUDA in forked subprocess|cudaErrorInitializationError|CUDA error: initialization error"
    r"|CUDA_ERROR_NOT_INITIALIZED|CUDA initialized before forking"
)
_NO_CUDA = (
    "a forked worker cannot use the GPU once CUDA has started; remove workers and start the script "
    "with mpiexec, or pass as workers the map of a multiprocessing.get_context('spawn').Pool()"
)


def _with_row(objective: Callable[[Rows], Results], rows: Rows) -> tuple[bytes, Results]:
    return np.asarray(rows, np.float64).tobytes(), objective(rows)


class MatchingMap:
    """Evaluates rows by a function like `map`; any thread may call it.

    A row gets the result `missing` if no running call can return its own anymore.
    """

    def __init__(
        self, map_like: Callable[..., Any], objective: Callable[[Rows], Results], missing: Results
    ) -> None:
        self._map, self._missing = partial(map_like, partial(_with_row, objective)), missing
        self._changed = threading.Condition()
        self._calls = 0  # of `map` that have not ended
        self._arrived: dict[bytes, list[Results]] = {}

    def __call__(
        self, rows: list[Rows], may_start: Callable[[], bool]
    ) -> Iterator[tuple[int, Results]]:
        """Yield the index and results of each row, as soon as `map` returns them."""
        if not may_start():
            return
        places: dict[bytes, list[int]] = {}
        for index, row in enumerate(rows):
            places.setdefault(row.tobytes(), []).append(index)
        with self._calling():
            answers = self._map(rows)
            # A list has nothing left to cancel, and a sampler's call may hold results of others.
            can_stop = isinstance(answers, Iterator) and len(rows) > 1
            for key, results in answers:
                if places.get(key):
                    yield places[key].pop(0), results
                else:
                    with self._changed:
                        self._arrived.setdefault(key, []).append(results)
                if can_stop and not may_start():
                    return  # an executor cancels the rest when its iterator is dropped
        for key, indices in places.items():
            for index in indices:
                yield index, self._take(key)

    @contextmanager
    def _calling(self) -> Iterator[None]:
        with self._changed:
            self._calls += 1
        try:
            yield
        finally:
            with self._changed:
                self._calls -= 1
                self._changed.notify_all()

    def _take(self, key: bytes) -> Results:
        with self._changed:
            self._changed.wait_for(lambda: key in self._arrived or not self._calls)
            found = self._arrived.pop(key, [self._missing])
            if found[1:]:  # a noisy function is repeated
                self._arrived[key] = found[1:]
            return found[0]


class _NumberedRow(np.ndarray[Any, np.dtype[np.float64]]):
    """Still an array, since a user's `map` may treat its items as such."""

    number: Number = (), 0

    def __reduce_ex__(self, protocol: Any) -> Any:
        return with_number, (np.asarray(self), self.number)


class Answer(Results):
    """The results of one row, with the `SciPyConstraints.sizes` that its worker has seen."""

    sizes: list[int]


def with_number(row: Rows, number: Number) -> Rows:
    """Return a row, shape (1, d), that carries the number for `evaluation_name`."""
    task = row.view(_NumberedRow)
    task.number = number
    return task


def answer_to(objective: Objective, constraints: SciPyConstraints, row: Rows) -> Answer:
    """Evaluate a row in a worker."""
    with numbered(*getattr(row, "number", _NumberedRow.number)):
        answer = Answer(*objective(np.asarray(row)))
    answer.sizes = constraints.sizes
    return answer


@dataclass(eq=False)
class MappedObjective:
    """An objective that hands each row to a worker, which calls `single`."""

    single: Objective
    map_rows: MapRows
    #: gets each row, shape (1, d), with its results; one thread at a time
    count: Callable[[Rows, Results], None]
    workers: int
    #: ends the workers
    kill: Callable[[], None] | None = None
    #: see `Scalar.observer`
    observer: Callable[..., bool] | None = None
    has_observer = True
    repeatable = False

    def __post_init__(self) -> None:
        self.outputs = self.single.outputs
        self.constrained = self.single.constrained
        self.seconds_allowed = allowed_seconds(self.single)
        self._counting = threading.Lock()

    def __call__(self, x: Rows) -> Results:
        """Evaluate the rows by the workers."""
        columns = np.full((len(x), self.outputs + self.constrained), np.nan)
        status = np.full(len(x), evaluation.SKIPPED, np.uint8)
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
                evaluation.note_failure(code, text)
                goes_on &= code != Status.FATAL
            if own := [*(one.extras or {}).values()]:
                extras[i] = own[0]
            with self._counting:
                self.count(x[i : i + 1], one)
            if self.observer is not None:
                goes_on &= self.observer(i, columns[i], code, text, one.seconds, *own)
        if seconds > evaluation.SLOW_CALL * len(x):
            evaluation.remember(self, columns)
        return from_columns(columns, status, dict(sorted(texts.items())), seconds, self, extras)

    def _arriving(self, x: Rows, may_start: Callable[[], bool]) -> Iterator[tuple[int, Results]]:
        """Yield results, also for the rows of a dead worker; raising would strand other ranks."""
        rows = [with_number(row, number_of(i)) for i, row in enumerate(x[:, None])]
        missing = set(range(len(x)))
        try:
            for i, results in self.map_rows(rows, may_start):
                missing.remove(i)
                if (cause := results.texts.get(0)) and _FORKED_CUDA.search(cause):
                    yield i, fatal(self, f"{_NO_CUDA}; f has raised {cause}")
                else:
                    yield i, results
        except BrokenExecutor:
            # The pool would wait for a worker that has ignored its SIGTERM, and block all calls.
            if self.kill is not None:
                self.kill()
            time.sleep(_SETTLE)
            if not stop_signal():
                yield from ((i, fatal(self, _DIED)) for i in sorted(missing))


def fatal(objective: Objective, cause: str) -> Results:
    """Return the results of a row that ends the search."""
    return evaluation.without_values(objective, 1, Status.FATAL)._replace(texts={0: cause})
