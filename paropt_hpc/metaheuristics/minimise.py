"""Runs a search from its settings, and writes the results to a folder."""

import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.from_mpi4py import AnyCommunicator, as_communicator
from paropt_hpc.errors import CollectiveTimeout, ConfigError
from paropt_hpc.metaheuristics import schedules
from paropt_hpc.metaheuristics.algorithms.algorithm import Algorithm
from paropt_hpc.metaheuristics.algorithms.initial_guess import KEEP_START
from paropt_hpc.metaheuristics.checks.search_checks import Checks
from paropt_hpc.metaheuristics.failing_ranks import GROUPS
from paropt_hpc.metaheuristics.folder import (
    SearchFolder,
    begun_algorithm,
    resumed_algorithm,
    sharing_lock,
)
from paropt_hpc.metaheuristics.history.record import Columns, Record
from paropt_hpc.metaheuristics.history.running_points import report_running_points
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Scalar, Status
from paropt_hpc.metaheuristics.objectives.failure_log import (
    FAILURE_LOG,
    BriefFailureLog,
    FailureLog,
)
from paropt_hpc.metaheuristics.objectives.random_generators import separate_noise
from paropt_hpc.metaheuristics.objectives.residuals import SumOfSquares
from paropt_hpc.metaheuristics.problem import MIN_KNOWN, Problem, broadcast_records
from paropt_hpc.metaheuristics.progress import Moment, Monitor, Outcome, summary_of
from paropt_hpc.metaheuristics.run import Ended, Observer, Run
from paropt_hpc.metaheuristics.samplers.sampler import Sampler
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.metaheuristics.settings.parallelism import PER_VARIABLE, Sizes
from paropt_hpc.metaheuristics.settings.sections import options_of
from paropt_hpc.metaheuristics.space import Rows, Space
from paropt_hpc.metaheuristics.trials.trial import TrialObjective, trial_objective
from paropt_hpc.metaheuristics.warm_start import earlier_files, read_earlier
from paropt_hpc.runs import check_agreement
from paropt_hpc.runs.file_system_pauses import outlasting_pauses
from paropt_hpc.runs.file_waits import waiting_for_files
from paropt_hpc.runs.user_code import import_callable

if TYPE_CHECKING:
    from paropt_hpc.metaheuristics.objectives.programs.program import Program
    from paropt_hpc.metaheuristics.program_results import ProgramResults

_REJECTIONS = 5  # points that linear constraints may reject for each call of the budget


class Given(NamedTuple):
    """What `minimize` passes as objects, since settings cannot hold it."""

    objective: Objective
    space: Space
    guess: Rows | None
    #: the user's functions and their arguments
    sources: Sequence[Any] = ()
    #: see `Columns.skips` and `Problem.rejects`
    skips: bool = False
    rejects: Callable[[Rows], NDArray[np.bool_]] | None = None


def minimise(
    config: SearchConfig,
    comm: AnyCommunicator,
    observer: Callable[[Moment, float], object] | None = None,
) -> dict[str, Any]:
    """Run the search that the settings describe; collective, with the same result on every rank.

    If ``run.dir`` is set, this folder gets ``config.toml``, ``evaluations.csv`` with each point and
    its value, ``metrics.jsonl`` with the progress, ``summary.json``, checkpoints, and for
    asynchronous islands ``migration.jsonl``.

    Parameters
    ----------
    config : SearchConfig
    comm : Communicator
    observer : callable, optional
        Called on rank 0 with a `Moment` and the seconds so far, some times a second.

    Returns
    -------
    dict
        The summary: best point, or the front of several objectives, counts, seconds. A number that
        is not finite is None, such as the best value if all evaluations have failed.

    Raises
    ------
    ConfigError, DataError, EvaluationError, StoppedError
        On every rank.
    """
    comm = as_communicator(comm)
    return search(config, comm, observer)[1]


def search(
    config: SearchConfig,
    comm: Communicator,
    observer: Observer | None = None,
    *,
    training: TrialObjective | None = None,
    facts: Mapping[str, Any] | None = None,
    given: Given | None = None,
    monitor: Monitor | None = None,
    objects: Mapping[str, Any] | None = None,
    log: FailureLog | None = None,
) -> tuple[Outcome, dict[str, Any]]:
    """Run a search as `minimise` does, and return its outcome with the summary.

    `training` is the objective if ``objective.train`` is set. Besides the settings, `facts` must
    not change when the search is resumed. Objective, space and starting guess may be `given` as
    objects; then the budget is exact. `objects` are options of a population algorithm that settings
    cannot hold. Several searches that share a `log` warn of each kind of failure only once.
    """
    check_agreement(comm, config.model_dump(mode="json"))
    # All that can be refused comes before the folder, whose results may be overwritten.
    resumed = config.folder if config.run.resume else None
    is_call = given is not None
    with waiting_for_files(comm, resumed), comm.raise_on_all_ranks():
        config = config.resolved()
        objective, space, guess = given[:3] if given else (*config.objective_and_space(), None)
        if config.fits_residuals and objective is not None:
            objective = SumOfSquares(objective)
        guess = config.guess(space) if guess is None else guess
        traits = config.traits(space, tolerance=getattr(monitor, "has_tolerance", False))
    with waiting_for_files(comm, resumed), comm.raise_on_all_ranks():
        config = _with_start_rule(config, has_guess=guess is not None, is_call=is_call)
        config = with_schedule(config, space, needs_spread=traits.has_tolerance)
    with comm.raise_on_all_ranks():
        method = config.build_method(objective, space, exact_budget=is_call, objects=objects)
        limit = method.limit if isinstance(method, Sampler) else None
        budget = config.limits(limit and limit + (guess is not None))
        columns = config.columns(space)
        columns.skips = given is not None and given.skips
        files = earlier_files(config.run.earlier) if comm.rank == 0 else []
        tables = {file: read_earlier(file, columns, config.run) for file in files}
        measurements = getattr(getattr(objective, "function", None), "measurements", None)
    log = log or BriefFailureLog(f"run.max_failures = {config.run.max_failures}", comm.rank)
    with outlasting_pauses(config.folder, comm.timeout), ExitStack() as held:
        held.callback(FAILURE_LOG.reset, FAILURE_LOG.set(log))
        folder = None
        with waiting_for_files(comm, config.folder), comm.raise_on_all_ranks():
            if comm.rank == 0 and config.folder is not None:
                folder = held.enter_context(closing(SearchFolder(config, facts or {})))
                report_running_points(config.folder)  # before any evaluation replaces the notes
        if config.folder is not None:
            held.enter_context(sharing_lock(comm, config.folder))
        held.enter_context(_calling_function(config, comm, given))
        program = held.enter_context(_calling_program(config, comm, columns, objective, given))
        checks = Checks(config, comm, columns, objective)
        checks.ranks(guess)
        problem = _problem(config, comm, columns, guess, tables, checks, given)
        # Whoever sets this limit has said how long to try.
        if measurements and config.run.max_failures == type(config.run)().max_failures:
            problem = replace(problem, doubts_names=not (measurements.is_paired or problem.earlier))
        log.detects_outputs &= not problem.earlier
        run = Run(config, comm, problem, budget, folder, observer, checks, monitor)
        begun, ended = time.perf_counter(), _schedule(run, method, objective, training)
        outcome = checks.result(_judged(ended.outcome, run), time.perf_counter() - begun)
        outcome, kept = (outcome, []) if program is None else program.end(outcome, checks)
        if given is None and traits.has_only_target:  # `minimize` polishes first
            remedy = "check that it can be reached, or set budget.evaluations"
            outcome = outcome.short_of(config.budget.target, columns.signs[0], remedy)
        ended = ended._replace(outcome=outcome)
        summary = _summary(run, ended) | ({"best_folders": kept} if kept else {})
        with waiting_for_files(comm, config.folder), comm.raise_on_all_ranks():
            if folder is not None:
                folder.write_history(ended.outcome.history)
                folder.finish(summary)
    return ended.outcome, summary


@contextmanager
def _calling_function(
    config: SearchConfig, comm: Communicator, given: Given | None
) -> Iterator[None]:
    """Give the ranks of a noisy search different numbers, and name a collective in a timeout."""
    name = None if given or config.objective.kind == "compiled" else config.objective.function
    with ExitStack() as held:
        # The ranks of a group may depend on equal numbers.
        if config.objective.noisy and comm.size > 1 and not GROUPS.get():
            own = [import_callable("objective.function", name)] if name else []
            held.enter_context(separate_noise(given.sources if given else own, comm))
        try:
            yield
        except CollectiveTimeout as error:
            if name:  # `minimize` has remedies of its own
                error.args = (f"{error}; also, objective.function must call no collective",)
            raise


@contextmanager
def _calling_program(
    config: SearchConfig,
    comm: Communicator,
    columns: Columns,
    objective: Objective | None,
    given: Given | None,
) -> Iterator["ProgramResults | None"]:
    """Return what follows the runs of a program, if the objective is one."""
    called = given.sources[0] if given and given.sources else getattr(objective, "function", None)
    if not hasattr(type(called), "join_search"):  # other searches do not import `Program`
        yield None
        return
    from paropt_hpc.metaheuristics.program_results import ProgramResults

    argument = columns.space.vectors if given else np.asarray
    results = ProgramResults(cast("Program", called), config, comm, columns, argument)
    try:
        results.begin()
        yield results
    finally:
        results.program.leave_search()


def _judged(outcome: Outcome, run: Run) -> Outcome:
    """Excuse equal values if they reach the target, or are only those of a part of the search."""
    columns, target = run.problem.columns, run.config.budget.target
    best = next(iter(outcome.winners(columns)), None) if outcome.constant else None
    is_excused = run.config.run.parts > 1 or columns.reaches(best, target)
    return replace(outcome, constant=False) if is_excused else outcome


def _problem(
    config: SearchConfig,
    comm: Communicator,
    columns: Columns,
    guess: Rows | None,
    tables: dict[Path, list[Record]],
    checks: Checks,
    given: Given | None,
) -> Problem:
    """Return what is known before the search, with those of the earlier results that hold."""
    earlier, best = checks.earlier(tables)
    space, rejects = columns.space, given and given.rejects
    # Linear constraints cost nothing, but a model of the objective slows down with each point.
    name = str(config.algorithm.name)
    has_model = config.algorithm.is_sampler and not name.startswith("steady-")
    least = 0 if has_model else PER_VARIABLE * space.dimension
    return Problem(
        columns, best if guess is None else guess, broadcast_records(comm, earlier),
        config.avoids_repeats, given is not None,
        max_known=max(MIN_KNOWN, _default_budget(config, space)), rejects=rejects,
        max_rejected=max(least, _REJECTIONS * (config.budget.evaluations or math.inf)),
    )  # fmt: skip


def _default_budget(config: SearchConfig, space: Space) -> int:
    """Return the evaluations that `minimize` would spend by default."""
    about, parallel = config.algorithm, config.run.parallel
    budget = PER_VARIABLE * space.dimension
    if parallel:
        size = (about.model_extra or {}).get("population")
        with suppress(TypeError, ConfigError):  # a user's algorithm may have no default size
            budget = Sizes(about, space, config.islands.count).budget(parallel, size)
    # With `maxiter` they follow from the generations.
    return max(budget, (config.budget.generations and config.budget.evaluations) or 0)


def _warn_of_cut_schedule(run: Run, ended: Ended) -> None:
    about, outcome = run.config.algorithm, ended.outcome
    names = [about.name] if isinstance(about.name, str) else about.name
    counts = outcome.generations, outcome.evaluations // run.config.islands.count
    if name := schedules.cut_short(names, about.model_extra or {}, *counts):
        is_call = run.problem.exact_budget
        fitting = outcome.evaluations - outcome.reused * is_call + run.config.repeats
        remedy = (
            f"set {'evaluations=' if is_call else 'budget.evaluations = '}{fitting}, which fits "
            f"into this time, and leave the option {schedules.length_option(name)} unset"
        )
        logging.getLogger(__name__).warning(
            "%s ended %r before the end of its schedule, so the result may be poor; %s",
            "seconds" if is_call else "budget.seconds", name,
            "resume it again to continue the schedule" if ended.before else remedy,
        )  # fmt: skip


def _with_start_rule(config: SearchConfig, *, has_guess: bool, is_call: bool) -> SearchConfig:
    """Return settings in which a new automatic CMA-ES keeps its start; a resumed one, its rule."""
    name, given = config.algorithm.name, config.algorithm.model_extra or {}
    if not isinstance(name, str) or KEEP_START in given or KEEP_START not in options_of(name):
        return config
    if (saved := begun_algorithm(config)) is not None:
        keeps = saved.get("name", name) == name and saved.get(KEEP_START)
    elif "start" in given:  # in a file it is the guess, in `minimize` one of the options
        keeps = config.is_untuned and not is_call
    else:
        keeps = config.is_untuned and (has_guess or config.run.earlier)
    if not keeps:
        return config
    algorithm = config.algorithm.model_copy(update={KEEP_START: True})
    return config.model_copy(update={"algorithm": algorithm})


def with_schedule(
    config: SearchConfig, space: Space, *, needs_spread: bool = False
) -> SearchConfig:
    """Return settings whose algorithm fits the budget, or is that of the resumed run; local."""
    name, given = config.algorithm.name, config.algorithm.model_extra or {}
    if not (unset := schedules.open_options([name] if isinstance(name, str) else name, given)):
        return config
    if "points" in unset and not config.budget.evaluations:  # a grid needs no budget
        return config
    saved = resumed_algorithm(config)
    if saved is not None and saved.get("name", name) == name:
        options = {key: value for key, value in saved.items() if key in unset}
    else:
        if needs_spread or given.get("cooling") == "adaptive":  # both compare many chains
            unset -= {"population"}
        options = schedules.fitted_options(
            unset, given, space, config.limits(), config.islands.count
        )
        chains = given.get("population")
        if config.run.parallel and "starts" in unset and isinstance(chains, int):
            # So few chains may all start in the wrong region, just as those without `parallel`.
            parts = given, space, config.limits(), config.islands.count
            starts = schedules.fitted_options({"population", "starts"}, *parts).get("starts", 0)
            if starts > chains:
                options["starts"] = starts
    return config.model_copy(update={"algorithm": config.algorithm.model_copy(update=options)})


def _schedule(
    run: Run,
    method: Sampler | list[Algorithm],
    objective: Objective | None,
    training: TrialObjective | None,
) -> Ended:
    """Run the scheduler of a method, then the repeats of a noisy objective and the fit."""
    trial = training if objective is None else trial_objective(objective)
    assert trial is not None
    threads = getattr(objective, "threads", 1) if run.comm.size == 1 else 1
    if run.config.run.asynchronous or run.config.run.parallel:
        threads *= getattr(objective, "workers", 1)  # each waits for a process of `minimize`
    try:
        if run.config.algorithm.is_least_squares:
            ended = run.nothing()
        elif isinstance(method, Sampler):
            ended = run.trials(trial, method, threads)
        else:
            assert objective is not None
            ended = run.islands(objective, method)
        ended = run.with_extras(ended)
        if ended.outcome.reason == "seconds" and run.comm.rank == 0:
            _warn_of_cut_schedule(run, ended)
        if run.config.objective.noisy:
            ended = run.repeat_best(trial, ended, threads, getattr(objective, "workers", 1))
        if run.config.fits and run.config.run.parts == 1:  # no part knows that it ends last
            assert objective is not None
            ended = run.calibrate(objective, ended)
        return ended
    except KeyboardInterrupt:
        if isinstance(objective, Scalar):
            objective.close()
        raise


def _summary(run: Run, ended: Ended) -> dict[str, Any]:
    columns = run.problem.columns
    summary = summary_of(ended.outcome, columns.space, run.comm.size, ended.before)
    summary |= {"maximize": (columns.signs < 0).tolist(), "earlier": len(run.problem.earlier)}
    if run.config.algorithm.is_sampler:
        pruned = [record.status for record in ended.found].count(Status.PRUNED)
        pruned += run.forgotten[Status.PRUNED]
        summary["pruned"] = int(run.comm.gather_scalars(pruned)[0])
    if run.config.algorithm.is_sampler or run.config.folder is not None:
        summary["kept"] = ended.kept
    return summary
