"""An island: an algorithm with its counters, and its report to all ranks."""

import json
import math
import sys
from collections.abc import Callable, Sequence
from copy import copy
from functools import cached_property, partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import on_every_rank
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.metaheuristics.algorithms.algorithm import Algorithm, Rows, own_state
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.history.latest_evaluations import note_generation
from paropt_hpc.metaheuristics.infeasible_points import infeasible_rows
from paropt_hpc.metaheuristics.islands.cache import Cache
from paropt_hpc.metaheuristics.islands.constant_objective import ConstantObjectiveCheck
from paropt_hpc.metaheuristics.islands.evaluators import Evaluator, RowSplit, divided_rows
from paropt_hpc.metaheuristics.islands.manager_worker import ManagerWorker
from paropt_hpc.metaheuristics.islands.migration import fit_members
from paropt_hpc.metaheuristics.islands.rank_agreement import Agreement
from paropt_hpc.metaheuristics.known_extra_outputs import KnownExtras
from paropt_hpc.metaheuristics.objectives import evaluation
from paropt_hpc.metaheuristics.objectives.evaluation_number import numbered
from paropt_hpc.metaheuristics.objectives.timeouts import feasible_successes
from paropt_hpc.metaheuristics.pareto_front import Front
from paropt_hpc.metaheuristics.problem import Problem, gather_numbers, point_keys, rows_of

Mask = NDArray[np.bool_]
_SAMPLE = 256  # rows from which diversity is estimated
_MAX_IDLE = 5000  # known points in a row, after which an exact budget is left unspent
_REPEATS_PER_POINT = 9  # known points that a new one makes up for
_MIN_REPEATS = 2000  # beyond those, before an algorithm counts as converged
_NUMBERS = 1 << 20  # matrix elements between two checks of the clock: some milliseconds
_Comparing = RowSplit | ManagerWorker  # evaluators that notice if the ranks' rows differ


class Report(NamedTuple):
    """State of an island at a synchronisation, sent to all ranks; numbers only."""

    island: int
    generation: int
    evaluations: int
    finished: bool
    stopped: bool
    best_f: float
    best_violation: float
    median_f: float
    diversity: float
    #: see `ConstantObjectiveCheck.value`
    level: float
    #: evaluations by `Status`
    counts: Rows
    #: whether a checkpoint is due by the clock of rank 0
    due: bool = False


_FIGURES = len(Report._fields) - 1 + len(evaluation.Status)


def packed_reports(reports: list[Report]) -> Rows:
    """Return reports as numbers."""
    rows = [np.array([r.due, *r[:-2], *r.counts], np.float64) for r in reports]
    return np.concatenate([*rows, np.empty(0)])


def unpacked_reports(numbers: Rows) -> list[Report]:
    """Return copies of the reports that `packed_reports` has packed."""
    reports = []
    for row in numbers.reshape(-1, _FIGURES):
        due, island, generation, evaluations, finished, stopped = row[:6].astype(int).tolist()
        best_f, best_violation, median_f, diversity, level = row[6:11].tolist()
        report = Report(
            island, generation, evaluations, bool(finished), bool(stopped),
            best_f, best_violation, median_f, diversity, level, row[11:].copy(), bool(due),
        )  # fmt: skip
        reports.append(report)
    return reports


def front_size(algorithm: Algorithm) -> int:
    """Return how many points an island adds to the length of the returned front."""
    return algorithm._paropt_front_size or algorithm.population_size


@renamed_attributes(
    _paropt_islands="island_count",
    _paropt_infeasible="infeasible_count",
    _paropt_successes="successes",
    _paropt_front="_front",
)
class Island:
    """An algorithm with its counters."""

    _repeats = 0  # known points that no later new ones have made up for
    _agreement: Agreement | None = None
    has_run = False  # a generation since the clock has started
    island_count = 1  # of the search
    infeasible_count = 0  # evaluations; counted only with an exact budget
    successes = 0  # feasible ones, since the search has started or resumed
    _rejected = 0  # evaluations that `Problem.rejects`
    _problem: Problem | None = None
    _front: Front | None = None  # of all evaluations, with several objectives

    def __init__(
        self, number: int, algorithm: Algorithm, share: int | None, tally: evaluation.Tally
    ) -> None:
        self.number = number
        self.algorithm = algorithm
        self.share = share  # of the evaluations
        self.tally = tally
        self.cache: Cache | None = None
        self._signs: Rows | None = None  # of the objectives, if any is maximised
        self._exact = False  # see `Problem.exact_budget`
        self.stopped = False
        self.ahead = 0  # evaluations of an interrupted generation
        self.found: tuple[float, float, list[float]] | None = None  # the best of them
        self.median_f = np.nan
        self.diversity = 1.0
        self._level = ConstantObjectiveCheck(algorithm.space)
        columns = algorithm.space.upper - algorithm.space.lower
        self._uniform = columns / np.sqrt(12)

    @cached_property
    def extras(self) -> KnownExtras:
        """Those of the points that this rank has evaluated."""
        return KnownExtras(self.algorithm.space, 1.0 if self._signs is None else self._signs)

    def candidates(self) -> Rows:
        """Return the points that may become the result, here or on another island."""
        algorithm = self.algorithm
        found = [np.empty((0, algorithm.space.dimension))]
        found += [] if algorithm.best_x is None else [algorithm.best_x[None]]
        found += [] if self._front is None else [self._front.x]
        if algorithm.objectives is None or self.island_count > 1:
            x, f = algorithm.population()
            found.append(x if f.ndim > 1 else x[f == algorithm.best_f])
        return np.vstack(found)

    def prepare(self, problem: Problem, cache: Cache | None) -> None:
        """Take what is known before the first generation; only the first island tries the guess."""
        columns, self.cache, self._exact = problem.columns, cache, problem.exact_budget
        self._problem = problem
        self._signs = columns.signs if (columns.signs < 0).any() else None
        self.algorithm._paropt_sign = float(columns.signs[0])
        if problem.guess is not None and self.number == 0:
            self.algorithm.start_from(problem.guess)
        if problem.earlier:
            values, k = np.array([one.values for one in problem.earlier]), columns.outputs
            f = (values[:, 0] if k == 1 else values[:, :k]) * columns.signs
            violation = values[:, k] if columns.constrained else None
            self.algorithm.learn_from(rows_of(problem.earlier, columns.space), f, violation)

    def finished(self, budget: Budget) -> bool:
        """Return whether the island has reached a limit or its algorithm is done."""
        algorithm = self.algorithm
        return (
            algorithm.done
            or self.is_spent
            or self.has_rejected_too_many
            or self._finds_nothing_new(budget)
            or (budget.generations is not None and algorithm.generation >= budget.generations)
            or self.has_reached(budget.target)
        )

    def has_reached(self, target: float | None) -> bool:
        """Return whether a feasible point is at least as good as a target."""
        algorithm = self.algorithm
        return target is not None and algorithm.best_violation == 0 and algorithm.best_f <= target

    @property
    def _spent(self) -> int:
        calls = self.tally.evaluations - self._rejected
        return calls if self._exact else self.algorithm.evaluations

    @property
    def is_spent(self) -> bool:
        """Whether it has made its share of the evaluations."""
        return self.share is not None and self._spent >= self.share

    @property
    def has_rejected_too_many(self) -> bool:
        """Whether the points that cost no call have reached their own limit."""
        return self._problem is not None and self._rejected >= self._problem.max_rejected

    def _finds_nothing_new(self, budget: Budget) -> bool:
        """Return whether only known points follow, and no limit that counts them would end that."""
        if self.cache is None:
            return False
        if self._exact:
            circles = self._repeats >= max(_MIN_REPEATS, self.share or 0)
            return circles or self.cache.is_full or self.cache.idle >= _MAX_IDLE
        return self.share is None and budget.generations is None and self.cache.is_full

    def _affordable(self, keys: list[bytes], is_rejected: Mask) -> int:
        """Return how many rows of a generation the budget allows."""
        left = self.share - self._spent if self._exact and self.share is not None else math.inf
        if left >= len(is_rejected):
            return len(is_rejected)
        are_new = self.cache.are_new(keys) if self.cache and keys else True
        return int(np.searchsorted(np.cumsum(~is_rejected & are_new), left, "right"))

    def _are_rejected(self, x: Rows, comm: Communicator) -> Mask:
        """Return `Problem.rejects` as rank 0 computes it, since nodes differ; collective."""
        if self._problem is None or self._problem.rejects is None:
            return np.zeros(len(x), bool)
        own = self._problem.rejects(x) if comm.rank == 0 else np.empty(0, bool)
        return gather_numbers(comm, own)

    def _keys(self, x: Rows) -> list[bytes]:
        """Return the keys of rows in the cache; none if it is not in use."""
        is_used = self.cache is not None and not self.cache.cost.is_cheap
        return point_keys(self.algorithm.space, x) if is_used else []

    def advance(
        self, evaluator: Evaluator, until: int, budget: Budget, should_stop: Callable[[], bool]
    ) -> None:
        """Run the algorithm up to generation `until`; collective over the evaluator's ranks."""
        algorithm = self.algorithm
        self.stopped = False
        agreement = self._agreement = self._agreement or Agreement()
        if not isinstance(evaluator, _Comparing):
            agreement.distrust()
        while algorithm.generation < until and not self.finished(budget):
            if self.has_run and evaluator.comm.size == 1 and getattr(evaluator, "is_late", bool)():
                self.stopped = True  # during a checkpoint or a migration
                return
            self.has_run = True
            if self._advance_natively(evaluator, until - 1, budget, should_stop):
                continue
            self._fit_to_budget(budget)
            replicates = getattr(evaluator, "replicates", True)
            x, results, fresh, rejected = self._generation(evaluator, agreement, should_stop)
            if algorithm.objectives is None:
                self.__extend_front(x, results)
            skipped = evaluation.SKIPPED in results.status.tobytes()
            if skipped and not self.tally.is_exhausted_by(fresh.status):
                self.stopped = True  # a resumed run evaluates the rest
                self._leave(x, results)
                return
            last = algorithm.generation + 1 >= until or results.stop
            if last:
                self._update_statistics(x, results.f)
            self._tell(x, results)
            agreement.state(evaluator.comm, algorithm)
            self._level.add(x, results)
            evaluation.share_failures(evaluator.comm, fresh, are_replicated=replicates)
            self._count(fresh, evaluator)
            self._rejected += rejected
            if algorithm._paropt_ends_on_repeats:
                excess = len(results.status) - (1 + _REPEATS_PER_POINT) * len(fresh.status)
                self._repeats = max(0, self._repeats + excess)
            if self.tally.exhausted:
                self._give_up(evaluator.comm)
            if results.stop:
                self.stopped = True
                return
        if self.finished(budget) and algorithm.generation < until:
            self._update_statistics(*algorithm.population())

    def _count(self, fresh: evaluation.Results, evaluator: Evaluator) -> None:
        """Count the evaluations of a generation; collective."""
        infeasible = None
        if self._exact and not evaluator.objective.repeatable:  # so no rank has replicated
            infeasible = infeasible_rows(fresh, evaluator.comm)
        if infeasible is not None:
            self.infeasible_count += int(np.count_nonzero(infeasible))
        self.tally.add(fresh, infeasible if self._problem and self._problem.columns.skips else None)
        self.successes += int(np.count_nonzero(feasible_successes(fresh)))

    def front(self) -> Front:
        """Return a copy of the front of all evaluations and members, for several objectives."""
        fit, (x, f) = fit_members(self.algorithm), self.algorithm.population()
        front = copy(self._front) or Front(self.algorithm.space, f.shape[1])
        front.add(x[fit], f[fit])
        return front

    def __extend_front(self, x: Rows, results: evaluation.Results) -> None:
        front = self._front = self._front or self.front()
        fit = np.flatnonzero(feasible_successes(results))
        if fit.size:
            front.add(x[fit], results.f[fit])
            front.bound(self.island_count, front_size(self.algorithm))

    def _generation(
        self, evaluator: Evaluator, agreement: Agreement, should_stop: Callable[[], bool]
    ) -> tuple[Rows, evaluation.Results, evaluation.Results, int]:
        """Return the next rows, their `_results`, and the count of rejected ones; collective."""
        comm = evaluator.comm
        x = self._ask(comm)
        x, keys = agreement.rows(comm, x, self._keys(x))
        is_rejected = self._are_rejected(x, comm)
        count = self._affordable(keys, is_rejected)
        if isinstance(evaluator, _Comparing):
            evaluator.rows_differed = False
        results, fresh, places = self._results(x[:count], keys[:count], evaluator, should_stop())
        if isinstance(evaluator, _Comparing) and evaluator.rows_differed:
            agreement.distrust()
            x = x.copy()
            x[places] = evaluator.evaluated_rows(x[places])
            x, others = agreement.rows(comm, x, self._keys(x))
            if self.cache is not None and others:
                self.cache.rename(keys, others)
        if self._problem is not None:
            note_generation(self._problem.columns.space, x, places, fresh)
        if fresh.extras:
            self.__keep_extras(x[places], fresh)
        rejected = int(is_rejected[places].sum()) if np.count_nonzero(is_rejected) else 0
        return x, results, fresh, rejected

    def __keep_extras(self, x: Rows, results: evaluation.Results) -> None:
        # In a finite space, a point that a front has dropped may well return from the cache.
        returns = self.cache is not None and self.algorithm.space.count < math.inf
        if self.extras.is_due and not (returns and self.algorithm.objectives is None):
            self.extras.forget(spared=self.candidates())
        algorithm = self.algorithm
        is_ranked = algorithm.objectives is not None and algorithm.best_violation == 0
        self.extras.add(x, results, at_most=algorithm.best_f if is_ranked else math.inf)

    def _fit_to_budget(self, budget: Budget) -> None:
        """Tell an algorithm with a schedule its share, and how many more rows it can expect."""
        algorithm = self.algorithm
        if self.share is None or not self._spent:
            return
        rows = (self.share - self._spent) * algorithm.evaluations // self._spent
        if budget.generations is not None:
            generations = budget.generations - algorithm.generation
            rows = min(rows, generations * algorithm.population_size)
        algorithm._paropt_fit_to_budget(self.share, rows)

    def _ask(self, comm: Communicator) -> Rows:
        """Return the next generation; collective."""
        if comm.size == 1:
            return self.algorithm.ask()
        return self.algorithm._paropt_ask_together(partial(divided_rows, comm))

    def _leave(self, x: Rows, results: evaluation.Results) -> None:
        """Record the best point of an interrupted generation, for the message to the user."""
        good = np.flatnonzero(results.status == evaluation.Status.OK)
        self.ahead = int((results.status != evaluation.SKIPPED).sum())
        if good.size and results.f.ndim == 1:
            violation = np.zeros(len(x)) if results.violation is None else results.violation
            first = min(good, key=lambda i: (violation[i], results.f[i]))
            found = float(violation[first]), float(results.f[first]), x[first].tolist()
            self.found = min(found, self.found or found)

    @property
    def best(self) -> tuple[float, float, list[float]] | None:
        """Violation, value and row of the best point, interrupted generations included."""
        a = self.algorithm
        if a.best_x is None:
            return self.found
        known = a.best_violation, a.best_f, a.best_x.tolist()
        return min(known, self.found or known)

    def _tell(self, x: Rows, results: evaluation.Results) -> None:
        """Update the algorithm; rows beyond an exact budget rank last, and do not count."""
        f, violation = results.f, results.violation
        if beyond := len(x) - len(f):
            f = np.concatenate([f, np.full((beyond, *f.shape[1:]), np.nan)])
            violation = None if violation is None else np.append(violation, [np.nan] * beyond)
        self.algorithm.tell(x, f, violation)
        self.algorithm.evaluations -= beyond
        self.algorithm.failures -= beyond
        if beyond:
            self.algorithm._paropt_forget(x[-beyond:])

    def _results(
        self, x: Rows, keys: list[bytes], evaluator: Evaluator, stop: bool
    ) -> tuple[evaluation.Results, evaluation.Results, Sequence[int]]:
        """Return the minimised results of a generation, and results and places of its new rows."""
        places: Sequence[int] = range(len(x))
        if self.cache is None or not keys:
            results = fresh = self._evaluated(x, evaluator, stop)
        else:
            results, fresh, places = self.cache.complete(
                keys,
                lambda new: self._evaluated(x, evaluator, stop, new if len(new) < len(x) else None),
            )
            if len(fresh.status) and not self._exact:  # or its result would depend on the clock
                self.cache.cost.add(evaluator.total, len(fresh.status))
        if self._signs is not None:
            results = results._replace(f=results.f * self._signs)
        return results, fresh, places

    def _evaluated(
        self, x: Rows, evaluator: Evaluator, stop: bool, places: Sequence[int] | None = None
    ) -> evaluation.Results:
        """Evaluate a generation, or its rows at `places`; if rows were skipped, the run stops."""
        x = x if places is None else x[places]
        if not len(x):
            stop = bool(evaluator.comm.gather_scalars(stop).any())
            return evaluation.Results(np.empty(0), np.empty(0, np.uint8), {}, 0.0, stop)
        table, algorithm = getattr(evaluator, "table", None), self.algorithm
        numbers: Sequence[int] = range(algorithm.evaluations + 1, sys.maxsize)
        numbers = numbers if places is None else [numbers[place] for place in places]
        if table is None:
            with numbered(numbers, self.number):
                return evaluator.evaluate(x, stop)
        table.at(self.number, algorithm.generation + 1, numbers, self.tally)
        results = evaluator.evaluate(x, stop)
        # A point that `minimize` skips says nothing about the cost of its function.
        skipped = 0
        if results.violation is not None and self._problem and self._problem.columns.skips:
            skipped = int(np.count_nonzero(results.violation > 0))
        table.judge(evaluator.total, len(x) - skipped)
        return results._replace(stop=results.stop or evaluation.SKIPPED in results.status.tobytes())

    def _advance_natively(
        self, evaluator: Evaluator, until: int, budget: Budget, should_stop: Callable[[], bool]
    ) -> bool:
        """Run some generations in native code; return whether that was possible.

        The last one before a synchronisation runs in Python, which needs its values.
        """
        if self._signs is not None or not (self.cache is None or self.cache.cost.is_cheap):
            return False
        algorithm, objective = self.algorithm, evaluator.objective
        function = objective.function if isinstance(objective, evaluation.Vectorised) else None
        most = max(1, _NUMBERS // (algorithm.population_size * algorithm.space.dimension))
        most = min(most, until - algorithm.generation)
        if most < 1 or not algorithm.is_native(function) or should_stop():
            return False
        count = evaluator.alone(most)
        if count == 0:
            return False
        assert function is not None
        before = algorithm.evaluations
        done = algorithm.run_native(function, count, evaluations=self.share, target=budget.target)
        self.tally.add_successes(algorithm.evaluations - before)
        self.successes += algorithm.evaluations - before
        return done > 0

    def _update_statistics(self, x: Rows, f: Rows) -> None:
        """Update median and diversity from a generation."""
        kernel = implementation()
        self.median_f = kernel.finite_median(f if f.ndim == 1 else f[np.isfinite(f).all(axis=1), 0])
        self.diversity = kernel.mean_deviation(x, max(1, len(x) // _SAMPLE), self._uniform)

    def _give_up(self, comm: Communicator) -> None:
        gathered = comm.gather_texts(next(iter(self.tally.examples.values()), ""))
        error = self.tally.error([text for text in gathered if text])
        algorithm = self.algorithm
        if algorithm.best_x is not None and not algorithm.best_violation:
            value = algorithm.best_f * (1 if self._signs is None else self._signs[0])
            point = algorithm.space.decode(algorithm.best_x)
            error.args = (f"{error}; the best value was {value:.10g} at {point}",)
        raise on_every_rank(error)

    def report(self, budget: Budget) -> Report:
        """Return the island's report for all ranks."""
        a = self.algorithm
        return Report(
            self.number, a.generation, a.evaluations, self.finished(budget), self.stopped,
            a.best_f, a.best_violation, self.median_f, self.diversity, self._level.value,
            self.tally.counts.astype(float),
        )  # fmt: skip

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a resumed run; its arrays are not copied."""
        front = self._front
        return {
            **({"front": {"x": front.x, "f": front.f}} if front else {}),
            "algorithm": own_state(self.algorithm),
            "tally": self.tally.state_dict(),
            "figures": {
                "median_f": self.median_f,
                "diversity": self.diversity,
                "level": self._level.value,
                "repeats": self._repeats,
                "infeasible": self.infeasible_count,
                "rejected": self._rejected,
            },
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state."""
        self.algorithm.load_state_dict(state["algorithm"])
        self.tally.load_state_dict(state["tally"])
        self.median_f = state["figures"]["median_f"]
        self.diversity = state["figures"]["diversity"]
        self._repeats = state["figures"].get("repeats", 0)
        self.infeasible_count = state["figures"].get("infeasible", 0)
        self._rejected = state["figures"].get("rejected", 0)
        self._level.restore(state["figures"].get("level", np.inf))
        self.extras.load(json.loads(state.get("extras", "[]")))
        self._front = None
        if saved := state.get("front"):
            x, f = saved["x"], saved["f"]
            self._front = Front(self.algorithm.space, f.shape[1], (x, f))
