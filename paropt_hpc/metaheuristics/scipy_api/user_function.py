"""The function of `minimize` as an objective: row by row, all at once, or in worker processes."""

import math
import multiprocessing as mp
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.affinity import cores_per_rank
from paropt_hpc.errors import ConfigError, EvaluationError
from paropt_hpc.metaheuristics.infeasible_points import NOT_FINITE
from paropt_hpc.metaheuristics.objectives import evaluation, extra_outputs
from paropt_hpc.metaheuristics.objectives.extra_outputs import Batch, split_batch, split_result
from paropt_hpc.metaheuristics.objectives.failure_log import Cause
from paropt_hpc.metaheuristics.objectives.host_values import on_host
from paropt_hpc.metaheuristics.objectives.residuals import summed, summed_columns
from paropt_hpc.metaheuristics.objectives.returned_constraints import excesses_in
from paropt_hpc.metaheuristics.objectives.timeouts import allowed_seconds
from paropt_hpc.metaheuristics.scipy_api import worker_map
from paropt_hpc.metaheuristics.scipy_api.constraints import FeasibleValues, SciPyConstraints
from paropt_hpc.metaheuristics.scipy_api.worker_processes import WatchedPool, adopt
from paropt_hpc.metaheuristics.space import Rows, Space
from paropt_hpc.runs.worker_processes import WORKERS

_T = TypeVar("_T")
_MISSING = (
    "the map in workers has not returned the result of a point; with a sampler or asynchronous it "
    "is called from several threads at once, so use a pool that allows this, or generations"
)


@dataclass
class UserFunction:
    """Calls the user's function with the points of rows, if they meet the constraints."""

    f: Callable[..., Any]
    args: tuple[Any, ...]
    space: Space
    #: whether `f` takes `Space.vectors` rather than values
    takes_vectors: bool
    constraints: SciPyConstraints
    #: whether `f` takes all points at once, one in each column
    vectorized: bool = False
    #: whether to leave out `f` where a constraint is violated, as SciPy does; its value is then 0
    skips: bool = True
    outputs: int = 1
    first_error: Exception | None = None
    #: the other reading of `args`, for a decorator that hides the signature of `f`
    other_args: Sequence[tuple[Any, ...]] = ()
    #: of the calls that have returned, for this rank
    seconds: float = 0.0
    calls: int = 0
    retries: int = 0
    time_limit: float | None = None
    #: whether `outputs` is only a guess
    detects_outputs: bool = False
    #: of this rank, if an equality may hold discrete variables in place
    feasible: FeasibleValues | None = None
    #: on the leader of a group: runs `call_here` on all its ranks
    call_in_group: Callable[[int | None, Rows], Any] | None = None
    #: whether `f` returns residuals, whose sum of squares is its value
    returns_residuals: bool = False
    #: whether `f` may return constraints; with `constraints` of SciPy it always may
    returns_constraints: bool = False
    #: calls of this rank that have returned a violated one
    violating_calls: int = 0

    def __post_init__(self) -> None:
        if not callable(self.f):
            raise TypeError(f"f must be callable, got {type(self.f).__name__}")

    @property
    def sources(self) -> tuple[Any, ...]:
        """The user's functions and their arguments."""
        return self.f, *self.args, *(getattr(one, "fun", None) for one in self.constraints.each)

    @property
    def is_constrained(self) -> bool:
        """Whether an evaluation has a violation."""
        return self.returns_constraints or bool(self.constraints)

    def rejects(self, rows: Rows) -> NDArray[np.bool_]:
        """Return which rows violate a linear constraint."""
        return self.constraints.rejects(self.space.vectors(rows))

    def point(self, row: Rows) -> Any:
        """Return a row as the user sees it."""
        return self.space.vectors(row) if self.takes_vectors else self.space.decode(row)

    def points(self, rows: Rows) -> Rows | list[Any]:
        """Return `point` of each row."""
        return self.space.vectors(rows) if self.takes_vectors else self.space.decode_each(rows)

    def point_text(self, rows: Rows) -> str:
        """Return the points of one or more rows with all their digits, to reproduce an error."""
        return ", ".join(str(_listed(self.point(row))) for row in np.atleast_2d(rows))

    def _points(self, rows: Rows) -> Any:
        points = self.space.vectors(rows) if self.takes_vectors else self.space.decode_batch(rows)
        return points if isinstance(points, dict) else points.T

    def value(self, row: Rows, constraint: int | None = None) -> Any:
        """Return what the function, or the constraint of this index, returns for a row."""
        return self._call(row[None] if self.vectorized else row, constraint)

    def _call(self, rows: Rows, constraint: int | None = None) -> Any:
        returned = (self.call_in_group or self.call_here)(constraint, rows)
        if constraint is not None:
            return on_host(returned)
        if self.returns_residuals:
            return summed_columns(returned, len(rows)) if self.vectorized else summed(returned)
        return returned

    def call_here(self, constraint: int | None, rows: Rows) -> Any:
        """Call a constraint, or else `f`, on this rank: with one row, or if vectorized several."""
        x = self._points(rows) if self.vectorized else self.point(rows)
        if constraint is not None:
            return self.constraints.each[constraint].fun(x)
        return self._at(x)

    def _at(self, x: Any) -> Any:
        begun = time.perf_counter()
        try:
            value = self.f(x, *self.args)
        except TypeError as error:
            if not self.other_args or "positional argument" not in str(error):
                raise
            value, self.args = self.f(x, *self.other_args[0]), self.other_args[0]
        self.seconds += time.perf_counter() - begun
        self.calls += 1
        return value

    def with_retries(self, call: Callable[[], _T]) -> _T:
        """Call user code with `retries` and `time_limit`; raise EvaluationError if it fails."""
        returned = []

        def attempt(_: Rows) -> float:
            returned.append(call())
            return 0.0

        is_main = threading.current_thread() is threading.main_thread()
        limit = self.time_limit if is_main else None
        scalar = evaluation.Scalar(attempt, retries=self.retries, time_limit=limit)
        results = scalar(np.empty((1, 0)))
        if results.status[0]:
            raise EvaluationError(results.texts[0])
        return returned[-1]

    def excesses(self, row: Rows) -> list[Rows]:
        """Return by how much a row violates each constraint."""
        if self.vectorized:
            return [one[0] for one in self._excesses(row[None])]
        return self._excesses(row)

    def _excesses(self, rows: Rows) -> list[Rows]:
        return self.constraints.excesses(partial(self._call, rows), self.space.vectors(rows).T)

    @contextmanager
    def objective(
        self, workers: Any, *, noisy: bool = False, at_once: int | None = None
    ) -> Iterator[evaluation.Objective]:
        """Return the objective; `workers` is a number of processes, or a function like `map`.

        With `at_once`, that many threads may call it.
        """
        # Not repeatable: no two ranks call it for the same point, however cheap it is.
        if workers == 1 and self.vectorized:
            yield _AllAtOnce(self, self._noted)
            return
        if workers == 1:
            is_direct = not (self.is_constrained or self.call_in_group or self.returns_residuals)
            direct = partial(self._keeping_error, self._at)
            yield _PointByPoint(self, direct) if is_direct else _RowByRow(self, self._counted)
            return
        single = _RowByRow(self, self._of_row)
        single.traces_all = True
        answer = partial(worker_map.answer_to, single, self.constraints)
        if callable(workers):
            matching = worker_map.MatchingMap(workers, answer, worker_map.fatal(single, _MISSING))
            yield worker_map.MappedObjective(single, matching, self._count, at_once or 1)
            return
        if not isinstance(workers, int | np.integer) or not (workers > 1 or workers == -1):
            raise ConfigError(f"workers must be at least 1, -1 or like map, got {workers!r}")
        count = max(1, cores_per_rank()) if workers == -1 else int(workers)
        # Forked processes need no importable function, and do not start MPI again.
        inherited = answer, self.sources, noisy
        pool = ProcessPoolExecutor(count, mp.get_context("fork"), adopt, inherited)

        def kill() -> None:
            for process in [*pool._processes.values()]:
                process.kill()

        with WORKERS.shielding(), pool:
            try:
                watched = WatchedPool(pool, count, self._has_called)
                if at_once:  # fork before these threads exist
                    pool.submit(int)
                yield worker_map.MappedObjective(single, watched, self._count, count, kill)
            except BaseException:  # Ctrl-C does not reach the workers, and the pool waits for them
                kill()
                raise

    def _count(self, rows: Rows, results: evaluation.Results) -> None:
        self.seconds += results.seconds
        self.calls += 1
        self.note(rows, results.columns())
        self._count_violations((results.extras or {}).values())
        if isinstance(results, worker_map.Answer) and results.sizes:
            self.constraints.sizes = results.sizes

    def _count_violations(self, extras: Iterable[extra_outputs.Extras | None]) -> None:
        for excesses in map(excesses_in, extras):
            self.violating_calls += bool(excesses is not None and 0 < excesses.sum() < math.inf)

    def _has_called(self, results: evaluation.Results) -> bool:
        return not (self.skips and results.violation is not None and results.violation[0] > 0)

    def note(self, rows: Iterable[Rows], returned: Iterable[Any]) -> None:
        """Add evaluations to `feasible`."""
        if self.feasible is None:
            return
        checked = (
            evaluation.checked_value(split_result(one)[0], self.outputs + 1) for one in returned
        )
        pairs = zip(rows, checked, strict=False)
        if feasible := [row for row, (values, status, _) in pairs if not (status or values[-1])]:
            self.feasible.add(np.array(feasible))

    def _of_row(self, row: Rows) -> Any:
        if not self.is_constrained:
            return self.value(row)
        violation = sum(excess.sum() for excess in self.excesses(row))
        if self.skips and not math.isfinite(violation):
            return [evaluation.NotFinite(violation, NOT_FINITE)] * (self.outputs + 1)
        is_skipped = self.skips and violation != 0
        value, extras = split_result(np.zeros(self.outputs) if is_skipped else self.value(row))
        self._count_violations([extras])
        return extra_outputs.joined_result(
            value if value is None else self._with_violation(value, violation), extras
        )

    def _with_violation(self, value: Any, violation: float) -> Any:
        """Return both in an array, or else what is wrong with the value alone."""
        if isinstance(value, float) and self.outputs == 1:
            return np.array([value, violation])
        with suppress(ValueError):  # its parts differ in shape
            if (values := np.append(value, violation)).dtype.kind in "fiub":
                if len(values) == self.outputs + 1:
                    return values
                value = values[:-1] if np.ndim(value) else value
        return evaluation.wrong_result(value, self.outputs)

    def _keeping_error(self, call: Callable[[Any], _T], given: Any) -> _T:
        """Return the result of a call; what it raises may become the `first_error`."""
        try:
            return call(given)
        except Exception as error:
            self.first_error = self.first_error or error
            raise

    def _counted(self, row: Rows) -> Any:
        values = self._keeping_error(self._of_row, row)
        self.note([row], [values])
        return values

    def _noted(self, rows: Rows) -> Batch:
        batch = self._keeping_error(self._of_rows, rows)
        self.note(rows, np.atleast_1d(batch.values))
        return batch

    def _of_rows(self, rows: Rows) -> Batch:
        if not self.is_constrained:
            found, extras = split_batch(self._call(rows), len(rows))
            return Batch(found if isinstance(found, Cause) else np.transpose(found), extras)
        violation = sum((one.sum(axis=-1) for one in self._excesses(rows)), np.zeros(len(rows)))
        called = np.flatnonzero((violation == 0) | (not self.skips))
        found, extras = np.zeros((self.outputs, 0)), None
        if called.size:
            found, extras = split_batch(self._call(rows[called]), called.size)
        self._count_violations((extras or {}).values())
        extras = extras and {int(called[i]): one for i, one in extras.items()}
        if isinstance(found, Cause):
            return Batch(found, extras)
        found = np.atleast_2d(found)
        values = np.zeros((len(rows), len(found)))
        values[called] = found.T
        return Batch(np.column_stack([values, violation]), extras)


def _listed(point: Any) -> Any:
    if isinstance(point, dict):
        return {name: _listed(value) for name, value in point.items()}
    return point.tolist() if isinstance(point, np.ndarray | np.generic) else point


class _AllAtOnce(evaluation.Vectorised):
    """An objective that reports failures as the user's functions have caused them."""

    def __init__(self, user: UserFunction, call: Callable[[Rows], Batch]) -> None:
        super().__init__(
            self._values, outputs=user.outputs, constrained=user.is_constrained, repeatable=False
        )
        self._call = call
        self._not_finite: set[bytes] = set()  # rows with such a violation

    def __call__(self, x: Rows) -> evaluation.Results:
        self._not_finite.clear()
        results = super().__call__(x)
        for i in results.texts:
            if x[i].tobytes() in self._not_finite:
                results.texts[i] = NOT_FINITE
        return results

    def _values(self, rows: Rows) -> Batch:
        batch = self._call(rows)
        if self.constrained and not isinstance(values := batch.values, Cause):
            self._not_finite.update(row.tobytes() for row in rows[~np.isfinite(values[:, -1])])
        return batch

    def _only(self, values: NDArray[Any]) -> Any:
        values = super()._only(values)
        if np.size(values) == self._width:
            return values
        with suppress(TypeError, ValueError):  # as a result of the right shape would be converted
            values = np.asarray(values, np.float64)
        return evaluation.wrong_result(values[:-1] if self.constrained else values, self.outputs)


class _RowByRow(evaluation.Scalar):
    """An objective with the retries and the time limit of a user's function."""

    def __init__(self, user: UserFunction, call: Callable[[Rows], Any]) -> None:
        super().__init__(
            call, outputs=user.outputs, constrained=user.is_constrained, retries=user.retries,
            time_limit=user.time_limit, repeatable=False,
        )  # fmt: skip
        self._user = user

    def _again(self, row: Rows, attempt: evaluation.Attempt) -> evaluation.Attempt:
        if attempt[1] == evaluation.Status.SHAPE and self._user.detects_outputs:
            return attempt
        return super()._again(row, attempt)

    @property
    def seconds_allowed(self) -> float:
        """The time that an evaluation may take; 0 without a limit."""
        user = self._user
        parts = user.f, *(getattr(one, "fun", None) for one in user.constraints.each)
        return (user.time_limit or sum(map(allowed_seconds, parts))) * (1 + self.retries)


class _PointByPoint(_RowByRow):
    """Calls a function with points, which it decodes for all rows at once."""

    def _inputs(self, x: Rows) -> Iterable[Any]:
        return self._user.points(x)
