"""Runs the search of `minimize`, and turns its outcome into a result as SciPy has it."""

import json
import logging
import math
import zlib
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import BaseModel, NonNegativeInt

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.adaptive_timeout import AdaptiveTimeout
from paropt_hpc.comm.json_values import broadcast_json, gather_json
from paropt_hpc.errors import ConfigError, EvaluationError, VersionError, on_every_rank
from paropt_hpc.metaheuristics.history.latest_evaluations import LatestEvaluations
from paropt_hpc.metaheuristics.history.running_points import NotedCalls
from paropt_hpc.metaheuristics.history.table import has_values
from paropt_hpc.metaheuristics.minimise import Given, search
from paropt_hpc.metaheuristics.objectives.evaluation import Status
from paropt_hpc.metaheuristics.objectives.extra_outputs import with_arrays
from paropt_hpc.metaheuristics.objectives.failure_log import MAX_DETECTED, FailureLog
from paropt_hpc.metaheuristics.objectives.returned_constraints import UNDECLARED, excesses_in
from paropt_hpc.metaheuristics.progress import Outcome, Snapshot
from paropt_hpc.metaheuristics.scipy_api import found_constraints
from paropt_hpc.metaheuristics.scipy_api.callbacks import Callbacks
from paropt_hpc.metaheuristics.scipy_api.constraint_results import constraint_fields
from paropt_hpc.metaheuristics.scipy_api.constraints import (
    FeasibleValues,
    warn_of_equality,
    why_no_success,
)
from paropt_hpc.metaheuristics.scipy_api.error_messages import in_arguments
from paropt_hpc.metaheuristics.scipy_api.evaluation_arrays import as_tables, evaluation_arrays
from paropt_hpc.metaheuristics.scipy_api.fit_results import fit_fields
from paropt_hpc.metaheuristics.scipy_api.polishing import polished
from paropt_hpc.metaheuristics.scipy_api.sigterm import ending_at_sigterm
from paropt_hpc.metaheuristics.scipy_api.user_function import UserFunction
from paropt_hpc.metaheuristics.settings.config import SearchConfig, load_saved
from paropt_hpc.metaheuristics.settings.default_algorithm import replaces_ga
from paropt_hpc.metaheuristics.settings.parallelism import Sizes
from paropt_hpc.metaheuristics.settings.sections import BudgetConfig
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.file_errors import read_if_exists
from paropt_hpc.runs.file_waits import waiting_for_files
from paropt_hpc.runs.formats import Format
from paropt_hpc.runs.overwrite_check import is_ours
from paropt_hpc.settings import validate

_log = logging.getLogger(__name__)
_NO_TIME = 1e-9  # seconds; a limit must be positive
_SHAPE = Status.SHAPE.label
_BUDGETS = ("generations", "evaluations", "rejections", "seconds")
_UNCONVERGED = ", but the values have not converged; raise maxiter or evaluations, or tol"
_MESSAGES = {
    "generations": "maxiter generations have run",
    "callback": "callback function requested stop early",
    "evaluations": "the budget of evaluations is spent",
    "rejections": "the linear constraints have rejected too many points",
    "seconds": "the time is up",
    "target": "the target is reached",
    "convergence": "the algorithm has converged",
    "exhausted": "all points have been evaluated",
}

_FORMAT = Format("minimize.json")


class ResumeState(BaseModel):
    """``minimize.json``: what was learned by evaluations that a resume does not repeat."""

    #: evaluations that have shown how many objectives there are, and the calls of f among them
    discarded_evaluations: NonNegativeInt = 0
    discarded_calls: NonNegativeInt = 0
    #: the components of each constraint
    constraint_sizes: list[NonNegativeInt] = []
    #: whether an equality has held the discrete variables in place
    is_stuck: bool = False
    #: calls of f that have returned violated constraints, whose rows look like those of no call
    violating_calls: NonNegativeInt = 0


def read_notes(folder: Path) -> ResumeState:
    """Return the notes in a run folder; a search can go on without them."""
    path = folder / _FORMAT.name
    if (content := read_if_exists(path)) is None:
        return ResumeState()
    try:
        return ResumeState(**_FORMAT.read(json.loads(content), path))
    except VersionError:
        raise
    except (ValueError, TypeError):
        _log.warning("%s is damaged and is ignored, so nfev may lack the first generation", path)
    return ResumeState()


def write_notes(folder: Path, notes: ResumeState) -> None:
    """Save the notes, unless there is nothing to note or to replace, or the file is the user's."""
    path = folder / _FORMAT.name
    if is_ours(path) or (notes != ResumeState() and not read_if_exists(path)):
        write_atomically(path, json.dumps(_FORMAT.stamped(notes.model_dump()), indent=1) + "\n")


class OptimizeResult(dict[str, Any]):
    """The result of `minimize`: a dict whose entries are also attributes, as in SciPy.

    Attributes
    ----------
    x : ndarray or dict
        The best point, as the function gets it. With several objectives the n points of the Pareto
        front: an array of n rows, or a list of dicts.
    fun : float or ndarray
        Its value, or shape (n, objectives); a mean if the function is noisy. Infinite if no point
        is feasible.
    error : float, ndarray or None
        The standard error of that mean.
    extras : dict or list of dict
        If the function returns a dict: its entries beside ``"value"`` at `x`, or at each point of
        the front. Numbers are means if it is noisy.
    evaluations : OptimizeResult
        The evaluated points as ``x``, an array with a row for each, or a dict of arrays if the
        variables have names. ``fun`` has their values, or NaN, and ``violation`` the total
        violation of any constraints. These are the latest ones that fit into a million numbers,
        without those of `polish` and of checks.
    standard_errors, covariance, residuals
        Of ``"least-squares"``: the standard errors in the form of `x`, their matrix, and the
        residuals at `x`. NaN stands for what the data leave open. With named variables the matrix
        lacks the fixed ones.
    nfev, nit : int
        Calls of the function on all ranks together, and generations.
    success : bool
        False if no point is feasible, all have the same value, a new evaluation has not confirmed
        the best one, the default budget has missed the `target`, or `callback` has ended the
        search. With `tol`, `atol` or `maxiter` also if the budget has ended before convergence. The
        manual lists the rarer causes. A search without any value raises.
    message, method : str
        Why the search has ended, and its algorithm.
    failures : dict of str to int
        Failed calls by cause.
    constr, constr_violation, maxcv
        By how much `x` violates each of `constraints`, then those that the function has returned,
        and the largest of these.
    """

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None


@dataclass
class Call:
    """The searches of one call of `minimize`; all methods are collective."""

    function: UserFunction
    settings: dict[str, Any]
    guess: Rows | None
    workers: Any
    monitor: Callbacks
    comm: Communicator
    #: options of the algorithm that the settings hold only as text
    objects: dict[str, Any]
    #: whether the caller has set no limit of evaluations, generations or time
    has_default_budget: bool = False
    #: the results among `earlier`
    results: Sequence[Mapping[str, Any]] = ()
    _latest: LatestEvaluations = field(init=False)
    _notes: ResumeState = field(default_factory=ResumeState)
    _budget: float = math.inf  # evaluations of the last search, with those for polishing
    _failures: FailureLog | None = None

    def run(self, outputs: int, polish: Any) -> tuple[Outcome, dict[str, Any]]:
        """Search, and search anew if the function has another number of objectives.

        Returns the outcome, and the entries of the result that are not `described`.
        """
        function = self.function
        self._read_notes()
        if function.constraints.has_equalities and np.isfinite(function.space.levels).any():
            function.feasible = FeasibleValues(function.space)
        if polish is None:  # a search finds points on an equality, but hardly the best one
            polish = function.constraints.has_equalities and outputs == 1 and not self._is_noisy
        config, outcome = self._search_for_any_constraints(outputs, polish)
        self._check(outcome)
        traits = config.traits(function.space)
        sign = float(config.columns(function.space).signs[0])
        is_stuck = self._is_stuck(outcome, is_resumed=config.run.resume)
        if function.constraints.has_equalities and self.comm.rank == 0:
            warn_of_equality(traits)
        if polish and not outcome.flaw and outcome.front is None and outcome.reason != "target":
            method = polish if callable(polish) else None
            seconds = (self.settings["budget"].get("seconds") or math.inf) - outcome.seconds
            outcome = polished(
                outcome, function, method, self.comm, calls=self._budget - self._spent(outcome),
                sign=sign, seconds=seconds, workers=self.workers, verify=config.run.verify,
            )  # fmt: skip
        if is_stuck and not outcome.flaw:
            outcome = replace(outcome, flaw=why_no_success(traits))
        has_met_tol = self.monitor.has_tolerance and outcome.reason == "convergence"
        if self.has_default_budget and outcome.reason != "callback" and not has_met_tol:
            outcome = outcome.short_of(config.budget.target, sign, self._remedy(config))
        outcome = self._with_fit_in_arguments(outcome)
        if outcome.fault and self.comm.rank == 0:
            _log.warning("%s", outcome.fault)
        entries = constraint_fields(self._all_excesses(outcome)) | fit_fields(outcome.fit, function)
        entries["evaluations"] = evaluation_arrays(self._latest, function, self.comm)
        entries |= _ending(outcome, self._is_cut_short(config, outcome))
        nfev = self._calls(outcome) + self._notes.discarded_calls
        self._write_notes()
        return outcome, entries | {"nfev": nfev, "method": str(config.algorithm.name)}

    def _is_stuck(self, outcome: Outcome, *, is_resumed: bool) -> bool:
        """Return whether an equality has held the discrete variables in place."""
        if (feasible := self.function.feasible) is None:
            return False
        is_stuck = feasible.is_stuck(outcome, self.comm)
        # A resumed call may have seen too few of the points to tell.
        calls = self.comm.gather_scalars(self.function.calls).sum()
        if not (is_resumed and is_stuck and 2 * calls < self._calls(outcome)):
            self._notes.is_stuck = is_stuck
        return self._notes.is_stuck

    def _remedy(self, config: SearchConfig) -> str:
        """Return what may reach a target that the default budget has missed."""
        text = f"to search beyond the default budget of {self._budget}, set evaluations or seconds"
        is_mixed = getattr(config.algorithm, "learn_choices", False)
        return text + "; among many local minima, try method='fresh-ga'" * is_mixed

    def _with_fit_in_arguments(self, outcome: Outcome) -> Outcome:
        """Log the warnings of a fit, and let its fault name the arguments of `minimize`."""
        if (fit := outcome.fit) is None:
            return outcome
        for text in fit["warnings"] if self.comm.rank == 0 else ():
            if text != fit["fault"]:
                _log.warning("%s", text)
        return replace(outcome, fit=fit | {"fault": fit["fault"] and in_arguments(fit["fault"])})

    def _search_for_any_constraints(
        self, outputs: int, polish: Any
    ) -> tuple[SearchConfig, Outcome]:
        """Search, and search anew if the function turns out to return constraints."""
        run, comm, state = self.settings["run"], self.comm, (False, False)
        with waiting_for_files(comm, run["dir"]), comm.raise_on_all_ranks():
            if comm.rank == 0 and not self.function.constraints:
                has_resumed = run["resume"] and has_values(Path(run["dir"]).expanduser())
                state = has_resumed, found_constraints.are_expected(run, self.results)
        has_resumed, are_expected = broadcast_json(comm, state)
        if are_expected:
            self._expect_constraints()
        with as_tables(self.results, self.function.space, comm) as tables:
            run["earlier"] = [*run["earlier"], *tables]
            try:
                return self._search_for_any_outputs(outputs, polish)
            except EvaluationError as error:
                if UNDECLARED not in str(error):
                    raise
            with waiting_for_files(comm, run["dir"]), comm.raise_on_all_ranks():
                if comm.rank == 0 and run["dir"]:
                    folder = Path(run["dir"]).expanduser()
                    found_constraints.check_restart(
                        folder, has_resumed=has_resumed, ranks=comm.size
                    )
            self._expect_constraints()
            self._start_anew()
            return self._search_for_any_outputs(self.function.outputs, polish)

    def _expect_constraints(self) -> None:
        self.function.returns_constraints = self.settings["objective"]["constrained"] = True
        self.function.skips = False

    def _start_anew(self) -> None:
        if isinstance(notes := self.function.call_in_group, NotedCalls):
            notes.close()  # or the next search would take the open file for that of a crash
        self.settings["run"] |= {"resume": False, "overwrite": True}

    def _search_for_any_outputs(self, outputs: int, polish: Any) -> tuple[SearchConfig, Outcome]:
        config, outcome = self._search(outputs, polish)
        returned = int(self.comm.gather_scalars(self.monitor.returned_outputs())[0])
        if (
            outcome.reason == "shape"
            and returned <= MAX_DETECTED
            and self._spent(outcome) < self._budget
        ):
            self._notes.discarded_evaluations = self._spent(outcome)
            self._notes.discarded_calls = self._calls(outcome)
            self._write_notes()
            self.monitor.detects_outputs = False
            self._start_anew()
            if seconds := self.settings["budget"]["seconds"]:
                spent = float(self.comm.gather_scalars(outcome.seconds).max())
                self.settings["budget"]["seconds"] = max(seconds - spent, _NO_TIME)
            config, outcome = self._search(returned, polish and returned == 1)
        return config, outcome

    def _spent(self, outcome: Outcome) -> int:
        """Return how much of the budget a search has used."""
        is_free = self.function.constraints.linear
        return self._calls(outcome) if is_free else outcome.evaluations - outcome.reused

    def _calls(self, outcome: Outcome) -> int:
        skipped = outcome.infeasible_count - self._notes.violating_calls
        return outcome.evaluations - outcome.reused - max(0, skipped) * self.function.skips

    def _all_excesses(self, outcome: Outcome) -> list[Rows]:
        """Return `_excesses`, and then those of the constraints that the function has returned."""
        is_single = outcome.front is None and outcome.extras
        if (returned := excesses_in(outcome.extras[0] if is_single else None)) is None:
            return self._excesses(outcome)
        if self.function.skips:  # the function was called, so the others are met
            outcome = replace(outcome, best_violation=0.0)
        return [*self._excesses(outcome), returned]

    def _excesses(self, outcome: Outcome) -> list[Rows]:
        """Return those of the best point, on all ranks."""
        constraints = self.function.constraints
        if not constraints:
            return []
        seen = gather_json(self.comm, constraints.sizes)
        constraints.sizes = next(filter(None, seen), [])
        own = self.monitor.excesses(outcome) if self.comm.rank == 0 else []
        if any(hasattr(one, "fun") for one in constraints.each):
            self._notes.constraint_sizes = constraints.sizes
        with AdaptiveTimeout(self.comm).waiting():
            excesses = broadcast_json(self.comm, [one.tolist() for one in own])
        return [np.array(one, np.float64) for one in excesses]

    def _read_notes(self) -> None:
        run, text = self.settings["run"], ""
        if not run["resume"]:
            return
        with waiting_for_files(self.comm, run["dir"]), self.comm.raise_on_all_ranks():
            if self.comm.rank == 0 and has_values(folder := Path(run["dir"]).expanduser()):
                text = read_notes(folder).model_dump_json()
        self._notes = ResumeState.model_validate_json(self.comm.gather_texts(text)[0] or "{}")
        if self.comm.rank == 0:
            self.function.constraints.sizes = self._notes.constraint_sizes

    def _write_notes(self) -> None:
        if folder := self.settings["run"]["dir"]:
            with waiting_for_files(self.comm, folder), self.comm.raise_on_all_ranks():
                if self.comm.rank == 0:
                    write_notes(Path(folder).expanduser(), self._notes)

    def _is_cut_short(self, config: SearchConfig, outcome: Outcome) -> bool:
        """Return whether the budget has come before the convergence that the call asks for."""
        is_unconverged = self.comm.gather_scalars(int(self.monitor.is_unconverged))[0]
        has_spread = outcome.front is None and not config.algorithm.is_sampler
        return bool(is_unconverged and has_spread and outcome.reason in _BUDGETS)

    @property
    def _is_noisy(self) -> bool:
        return bool(self.settings["objective"]["noisy"])

    def _search(self, outputs: int, polish: Any) -> tuple[SearchConfig, Outcome]:
        function, settings = self.function, deepcopy(self.settings)
        function.outputs = settings["objective"]["outputs"] = outputs
        with ExitStack() as held:
            with self.comm.raise_on_all_ranks():
                if polish and function.returns_residuals:
                    raise ConfigError("least squares is a local method itself; remove polish")
                if polish and (outputs > 1 or self._is_noisy):
                    raise ConfigError("polish needs one objective without noise; remove it")
                config = self._config(settings, polishes=bool(polish))
                self._prepare_for_failures(config)
                self._latest = LatestEvaluations(function.space, outputs + function.is_constrained)
                if self.comm.rank == 0:
                    held.enter_context(self._latest.listening())
                objective = held.enter_context(
                    function.objective(
                        self.workers, noisy=self._is_noisy, at_once=self._at_once(config)
                    )
                )
            if not config.folder:
                objective = held.enter_context(ending_at_sigterm(objective))
            self.monitor.members = self._members(config)
            rejects = function.rejects if function.skips and function.constraints.linear else None
            skips = function.skips and bool(function.constraints)
            given = Given(objective, function.space, self.guess, function.sources, skips, rejects)
            facts = _facts(function) if config.folder else {}
            try:
                outcome, _ = search(
                    config,
                    self.comm,
                    facts=facts,
                    given=given,
                    monitor=self.monitor,
                    objects=self.objects,
                    log=self._failures,
                )
            except EvaluationError as error:
                raise error from function.first_error
        if function.skips and function.constraints:
            self._notes.violating_calls += int(
                sum(self.comm.gather_scalars(function.violating_calls))
            )
            function.violating_calls = 0
        return config, outcome

    def _members(self, config: SearchConfig) -> int | None:
        """Return how many members a callback gets, which may stack them as it would for ``ga``."""
        about = config.algorithm
        if config.asked_names != "auto" or not replaces_ga(about):
            return None
        return about.options().get("population") or Sizes(about, self.function.space).usual(None)

    def _prepare_for_failures(self, config: SearchConfig) -> None:
        function, about = self.function, config.objective
        if function.vectorized and (about.retries or about.time_limit):
            raise ConfigError(
                "retries and time_limit apply to a call for one point, got vectorized=True; "
                "remove that, or them"
            )
        function.retries = about.retries
        function.time_limit = about.time_limit
        function.detects_outputs = self.monitor.detects_outputs
        limit = f"max_failures={config.run.max_failures}"
        log = self._failures = self._failures or FailureLog(limit, self.comm.rank)
        log.detects_outputs = self.monitor.detects_outputs
        log.is_constrained = about.constrained
        self.monitor.returned_outputs = lambda: log.outputs

    def _config(self, settings: dict[str, Any], *, polishes: bool) -> SearchConfig:
        """Return the settings of a search, which leaves a tenth of each limit for polishing."""
        config = validate(SearchConfig, settings, "minimize")
        budget = config.budget
        total = budget.evaluations
        # The default follows from `parallel`, also with a target.
        if total is None and budget.seconds is None:
            config = self._resolved(config.model_copy(update={"budget": BudgetConfig()}))
            total = config.budget.evaluations
        limits: dict[str, float] = {}
        if total is not None:
            self._budget = left = max(1, total - self._notes.discarded_evaluations)
            limits["evaluations"] = left - left // 10 * polishes
        if budget.seconds is not None and polishes:
            limits["seconds"] = 0.9 * budget.seconds
        settings = settings | {
            "algorithm": config.algorithm.model_dump(),
            "budget": budget.model_dump() | limits,
        }
        limited = validate(SearchConfig, settings, "minimize")
        return self._resolved(limited.resolved_from(config))

    def _resolved(self, config: SearchConfig) -> SearchConfig:
        return config.resolved(samplers=False, tolerance=self.monitor.has_tolerance)

    def _at_once(self, config: SearchConfig) -> int | None:
        """Return this rank's share of `parallel` if threads call the workers, as for a sampler."""
        run = config.run
        if not (config.algorithm.is_sampler and (run.parallel or run.asynchronous)):
            return None
        if callable(self.workers) and not run.parallel:
            raise ConfigError(
                "asynchronous cannot tell how many evaluations a function like map runs at a time; "
                "set parallel to that number"
            )
        return math.ceil((run.parallel or 1) / self.comm.size)

    def _check(self, outcome: Outcome) -> None:
        """Raise with the function's first traceback if no call has returned a value."""
        only_skipped = self.function.skips and not outcome.is_feasible and outcome.failures
        if not outcome.has_values or only_skipped:
            remedy = "; for several objectives set outputs" * (_SHAPE in outcome.failures)
            text = f"no evaluation has returned a value: {_failures(outcome)}{remedy}"
            raise on_every_rank(EvaluationError(text)) from self.function.first_error
        if outcome.failures and self.comm.rank == 0:
            _log.warning("some evaluations have failed: %s", _failures(outcome))


def known_outputs(settings: dict[str, Any]) -> int | None:
    """Return the number of objectives if it follows from `maximize`, or from a resumed search."""
    maximize, run = settings["objective"]["maximize"], settings["run"]
    if isinstance(maximize, list):
        return len(maximize)
    if run["resume"] and has_values(folder := Path(run["dir"]).expanduser()):
        with suppress(ConfigError):  # the search reports it
            return load_saved(folder).objective.outputs
    return None


def _facts(function: UserFunction) -> dict[str, int]:
    """Return what must not change when the search is resumed, besides its settings."""
    data = function.args, getattr(function.f, "args", ()), getattr(function.f, "keywords", {})
    facts = {"args (their checksum)": _checksum(data)}
    if function.constraints:
        facts["constraints (their checksum)"] = _checksum(function.constraints.facts)
    return facts


def described(function: UserFunction, found: Outcome | Snapshot) -> OptimizeResult:
    """Return the best point or the front, and during the search also the population."""

    def points(rows: Rows) -> Any:
        listed = function.points(rows)
        return listed if function.space.named and not function.takes_vectors else np.array(listed)

    if found.front is not None:
        result = OptimizeResult(x=points(found.front[0]), fun=found.front[1])
    else:
        assert found.best_x is not None
        result = OptimizeResult(x=function.point(found.best_x), fun=found.best_f)
        if found.best_violation and function.skips:
            result["fun"] = math.inf
    if isinstance(found, Snapshot):
        result |= {"nit": found.generation or found.evaluations, "nfev": found.evaluations}
        result |= {"success": found.is_feasible, "message": "in progress"}
        if found.population is not None:
            result["population"] = points(found.population[0])
            result["population_energies"] = found.population[1]
    return result


def _ending(outcome: Outcome, is_cut_short: bool) -> dict[str, Any]:
    errors, fault = outcome.errors, outcome.fault
    count = 1 if outcome.front is None else len(outcome.front[0])
    remark = f"; {outcome.remark}" if outcome.remark else ""
    extras = [with_arrays(one) for one in outcome.extras or [{}] * count]
    return {
        "extras": extras[0] if outcome.front is None else extras,
        "error": errors if errors is None or outcome.front is not None else float(errors[0, 0]),
        "nit": outcome.generations,
        "success": fault is None and outcome.reason != "callback" and not is_cut_short,
        "message": fault or _MESSAGES[outcome.reason] + _UNCONVERGED * is_cut_short + remark,
        "failures": outcome.failures,
    }


def _checksum(data: Any) -> int:
    """Return a checksum of numbers, texts and arrays; of other objects only the type counts."""
    if isinstance(data, np.ndarray | np.generic) and data.dtype != object:
        return zlib.crc32(data.tobytes())
    if isinstance(data, dict | list | tuple):
        data = str([_checksum(one) for one in (data.items() if isinstance(data, dict) else data)])
    return zlib.crc32(ascii(data if isinstance(data, str | int | float) else type(data)).encode())


def _failures(outcome: Outcome) -> str:
    counts = outcome.failures.items()
    return ", ".join(f"{n} {kind} ({outcome.causes.get(kind, 'earlier')})" for kind, n in counts)
