"""Progress and result of a search."""

import math
import os
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from typing import Any, NamedTuple, Protocol

import numpy as np

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.metaheuristics.algorithms.algorithm import Rows
from paropt_hpc.metaheuristics.history.record import Columns, Record
from paropt_hpc.metaheuristics.objectives.evaluation import Status
from paropt_hpc.metaheuristics.objectives.extra_outputs import Extras
from paropt_hpc.metaheuristics.space import Space

_PROGRESS = 0.1  # seconds between two reports
#: values whose equality is suspicious
MIN_EQUAL = 3
CONSTANT = "all evaluations have the same value, so no point is better than another"


class Moment(NamedTuple):
    """Progress of a search; with a sampler, which has no generations, some figures are NaN."""

    #: 0 without generations
    generation: int
    evaluations: int
    best_f: float
    #: median of the last generation's values, mean over the islands
    median_f: float
    #: standard deviation of the rows of the last generation as a share of that of uniform ones:
    #: 1 at the start, 0 when all are the same; mean over columns and islands
    diversity: float


class Snapshot(NamedTuple):
    """Where a search stands after a generation, or with a sampler after an evaluation."""

    generation: int
    evaluations: int
    best_x: Rows | None
    best_f: float
    best_violation: float
    #: see `Outcome.front`
    front: tuple[Rows, Rows] | None
    #: rows and values of the members; None for a sampler
    population: tuple[Rows, Rows] | None
    #: whether any evaluation has returned another number of values than expected
    has_wrong_shapes: bool
    #: the values that show convergence, if not those of the members
    judged: Rows | None = None
    #: by how much the best value has improved in the last generations
    gain: float = 0.0

    @property
    def is_feasible(self) -> bool:
        """Whether there is a best point, or a front, that meets the constraints."""
        return _is_feasible(self)


class Monitor(Protocol):
    """Follows a search on rank 0, and may end it."""

    @property
    def is_active(self) -> bool:
        """Whether it needs further calls."""
        ...

    def __call__(self, snapshot: Snapshot) -> str:
        """Return why the search should end; empty if it should go on."""
        ...


@renamed_attributes(_paropt_infeasible="infeasible_count")
@dataclass(frozen=True)
class Outcome:
    """Result of a search; the same on every rank, except for `seconds`.

    With several objectives there is a `front` instead of a best point.
    """

    #: shape (d,), float64, or None before the first success
    best_x: Rows | None
    best_f: float
    best_violation: float
    evaluations: int
    #: of the island with the most
    generations: int
    #: failed evaluations by cause
    failures: dict[str, int]
    #: "evaluations", "generations", "target", "seconds", "convergence", "exhausted", "rejections",
    #: or a `Monitor`'s reason; of a fit also "failures" and "no progress"
    reason: str
    seconds: float
    history: list[Moment]
    #: the message of one failure of each cause; which one depends on the ranks
    causes: dict[str, str] = field(default_factory=dict)
    #: of several objectives: rows, shape (n, d), and values, shape (n, k), of the feasible
    #: non-dominated points, in the order of the first objective
    front: tuple[Rows, Rows] | None = None
    #: those of `evaluations` whose point was known, so that the objective was not called
    reused: int = 0
    #: of a noisy objective: standard errors, shape (1, 1) for `best_f` or (n, k) for `front`
    errors: Rows | None = None
    #: evaluations of which each of these values is the mean
    repeats: int = 1
    #: whether there are several feasible points, and all have the same value
    constant: bool = False
    #: of a search against measurements: residuals, standard errors and warnings, as plain values
    fit: dict[str, Any] | None = None
    #: why the result cannot be trusted, although it has values
    flaw: str | None = field(default=None, kw_only=True)
    #: what the user should know of a result that is a success nevertheless
    remark: str | None = field(default=None, kw_only=True)
    #: if the objective returns a dict: its other entries at the best point, or at each of `front`
    extras: Sequence[Extras] = field(default=(), kw_only=True)
    #: for `minimize`: those of `evaluations` that have missed the constraints, without `reused`
    infeasible_count: int = field(default=0, kw_only=True, repr=False, compare=False)

    @property
    def has_values(self) -> bool:
        """Whether any evaluation has returned a value."""
        found = self.best_x is not None or (self.front is not None and len(self.front[0]) > 0)
        succeeded = self.evaluations - self.reused - sum(self.failures.values())
        return found or (self.front is not None and succeeded > 0)

    @property
    def is_feasible(self) -> bool:
        """Whether there is a best point, or a front, that meets the constraints."""
        return _is_feasible(self)

    @property
    def fault(self) -> str | None:
        """Why this is no result; None if it is one."""
        if not self.has_values:
            causes = ", ".join(f"{cause} ({text})" for cause, text in self.causes.items())
            return f"no evaluation has returned a value: {causes}"
        if not self.is_feasible:
            least = f", at least by {self.best_violation:.4g}" * (self.front is None)
            return (
                f"no point is feasible: all violate the constraints{least}; check constraints and "
                "bounds, or start from a feasible point" + f"; {self.flaw}" * bool(self.flaw)
            )
        if self.constant and self.reason != "target":
            return CONSTANT
        return self.flaw or (None if self.fit is None else self.fit.get("fault"))

    def result_rows(self, dimension: int) -> Rows:
        """Return the rows to which `extras` belong."""
        if self.front is not None:
            return self.front[0]
        return np.empty((0, dimension)) if self.best_x is None else self.best_x[None]

    def winners(self, columns: Columns) -> list[Record]:
        """Return the best point, or the ends of the front with their places in it as numbers."""
        if self.front is None:
            values = [self.best_f, *[self.best_violation] * columns.constrained]
            return [] if self.best_x is None else [Record(0, self.best_x, values)]
        feasible, points = [0.0] * columns.constrained, enumerate(zip(*self.front, strict=True))
        return columns.best_of_each(Record(i, x, f.tolist() + feasible) for i, (x, f) in points)

    def short_of(self, target: float | None, sign: float, remedy: str) -> "Outcome":
        """Return the outcome with a flaw if it has missed a target; `sign` is -1 for a maximum."""
        if target is None or self.fault or self.front or sign * self.best_f <= sign * target:
            return self
        text = f"the search has ended at {self.best_f:.6g}, short of the target {target:.6g}"
        return replace(self, flaw=f"{text}; {remedy}")


def _is_feasible(found: Outcome | Snapshot) -> bool:
    if found.front is not None:
        return len(found.front[0]) > 0
    return found.best_x is not None and not found.best_violation


def is_constant(records: Sequence[Record], outputs: int = 1) -> bool:
    """Return whether there are several feasible records, and all have the same values."""
    values = (tuple(one.values) for one in records if one.values and not any(one.values[outputs:]))
    first = [*islice(values, MIN_EQUAL)]
    return len(first) == MIN_EQUAL and all(one == first[0] for one in chain(first, values))


def count_failures(outcome: Outcome, records: Sequence[Record]) -> Outcome:
    """Return an outcome that also has the failures among some records."""
    failed = [(Status(one.status).label, one.cause) for one in records if one.status and one.failed]
    failures = Counter(outcome.failures) + Counter(label for label, _ in failed)
    causes = {label: cause for label, cause in reversed(failed) if cause}
    return replace(outcome, failures=dict(failures), causes=causes | outcome.causes)


class Clock:
    """The time of a run, and when to report next."""

    def __init__(
        self, limit: float | None, observer: Callable[[Moment, float], object] | None
    ) -> None:
        self._start = time.perf_counter()
        self._limit = np.inf if limit is None else limit
        self._observer = observer
        self._reported = -np.inf

    @property
    def seconds(self) -> float:
        """Seconds since the start."""
        return time.perf_counter() - self._start

    @property
    def up(self) -> bool:
        """Whether the time limit is over."""
        return self.seconds > self._limit

    def tell(self, moment: Moment, *, last: bool = False) -> None:
        """Call the observer, if the last call is long enough ago or `last` is set."""
        if self._observer is not None and (last or self.seconds - self._reported > _PROGRESS):
            self._reported = self.seconds
            self._observer(moment, self._reported)


def summary_of(outcome: Outcome, space: Space, ranks: int, before: int = 0) -> dict[str, Any]:
    """Return an outcome for ``summary.json``; a resumed run has had evaluations `before`."""
    best = None if outcome.best_x is None else space.decode(outcome.best_x)
    front = None
    if outcome.front is not None:
        front = [{"f": f, "values": space.decode(row), "row": row}
                 for row, f in zip(*outcome.front, strict=True)]  # fmt: skip
    summary: dict[str, Any] = plain({
        "success": outcome.fault is None,
        "fault": outcome.fault,
        "ranks": ranks,
        "best_f": outcome.best_f,
        "best_violation": outcome.best_violation,
        "best": best,
        "best_row": outcome.best_x,
        "front": front,
        "evaluations": outcome.evaluations,
        "reused": outcome.reused,
        "generations": outcome.generations,
        "failures": outcome.failures,
        "causes": outcome.causes,
        "reason": outcome.reason,
        "wall_s": outcome.seconds,
        "evaluations_per_s": (outcome.evaluations - before) / max(outcome.seconds, 1e-9),
        "cores": os.cpu_count(),
    })  # fmt: skip
    if outcome.remark:
        summary["remark"] = outcome.remark
    if outcome.fit is not None:
        summary["fit"] = outcome.fit
    if outcome.extras and front is None:
        summary["best_extras"] = plain(outcome.extras[0])
    for point, extras in zip(summary["front"] or (), outcome.extras, strict=False):
        point["extras"] = plain(extras)
    if outcome.errors is not None:
        errors = plain(outcome.errors.tolist())
        summary["best_repeats"] = outcome.repeats
        summary["best_error"] = errors[0][0] if front is None else None
        for point, error in zip(summary["front"] or (), errors, strict=False):
            point["error"] = error
    return summary


def plain(value: Any) -> Any:
    """Return a value for JSON; numbers that are not finite become None, objects text."""
    if isinstance(value, dict):
        return {key: plain(entry) for key, entry in value.items()}
    if isinstance(value, list | tuple):
        return [plain(entry) for entry in value]
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    if not isinstance(value, str | int | float | None):
        return str(value)
    return None if isinstance(value, float) and not math.isfinite(value) else value
