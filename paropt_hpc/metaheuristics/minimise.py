"""Runs a search from its settings, and writes the results to a folder."""

import logging
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, StoppedError, is_on_every_rank
from paropt_hpc.metaheuristics.algorithms.algorithm import Algorithm
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.config import SearchConfig, load_search
from paropt_hpc.metaheuristics.evaluation_table import (
    EvaluationTable,
    has_values,
    remove_tables,
)
from paropt_hpc.metaheuristics.islands.evaluators import RowSplit
from paropt_hpc.metaheuristics.islands.manager import ManagerWorker
from paropt_hpc.metaheuristics.islands.search import Search
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Scalar
from paropt_hpc.metaheuristics.progress import Moment, Outcome, plain, summary_of
from paropt_hpc.metaheuristics.sample import sample
from paropt_hpc.runs import Checkpoints, RunFolder, check_agreement

__all__ = ["minimise"]

_log = logging.getLogger(__name__)
_PAUSE = 5.0  # seconds between two writes of the metrics


def minimise(
    config: SearchConfig,
    comm: Communicator,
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
    check_agreement(comm, config.model_dump(mode="json"))
    if config.algorithm.is_sampler:
        return sample(config, comm, observer)
    with comm.raise_on_all_ranks():
        objective, algorithms = config.build()
        budget = config.limits()
        migration = config.migration()
    if comm.rank == 0:
        _warn_of_idle_ranks(objective, algorithms, comm.size)
    evaluator = ManagerWorker if config.run.evaluator == "manager" else RowSplit
    search = Search(
        comm,
        algorithms,
        objective,
        migration=migration,
        evaluator=evaluator,
        max_failures=config.run.max_failures,
        settings=config.identity(),
    )
    if config.run.dir is None:
        outcome = _run(search, config, budget, observer=observer)
        search.free()
        return summary_of(outcome, algorithms[0].space, comm.size)
    with _Results(search, config, objective) as results:
        before = sum(search.evaluated.values())  # by the run that this one resumes
        outcome = _run(search, config, budget, results, observer)
    search.free()
    summary = summary_of(outcome, algorithms[0].space, comm.size, before) | {"kept": results.kept}
    results.finish(outcome, summary)
    return summary


def _warn_of_idle_ranks(objective: Objective, algorithms: list[Algorithm], ranks: int) -> None:
    """Warn if a generation is too small for all ranks, or for all cores that run programs.

    The default population does not follow from their number, or the result would depend on it.
    """
    if not isinstance(objective, Scalar):
        return  # evaluated all at once, mostly by native code
    at_once, points = ranks * objective.threads, sum(one.population_size for one in algorithms)
    if points < at_once:
        _log.warning(
            "%d evaluations can run at the same time, but a generation of %r has only %d; "
            "set algorithm.population = %d to use all ranks and cores",
            at_once, algorithms[0].name, points, -(-at_once // len(algorithms)),
        )  # fmt: skip


def _run(
    search: Search,
    config: SearchConfig,
    budget: Budget,
    results: "_Results | None" = None,
    observer: Callable[[Moment, float], object] | None = None,
) -> Outcome:
    """Run the search, and save checkpoints or a log of migrations."""
    if results is not None:
        observer = results.observer(observer)
    if not config.islands.asynchronous:
        checkpoints = None if results is None else results.checkpoints
        every = config.run.checkpoint_every
        return search.run(budget, checkpoints=checkpoints, every=every, observer=observer)
    outcome, log = search.run_asynchronous(budget, observer=observer)
    with search.comm.raise_on_all_ranks():
        if search.comm.rank == 0 and results is not None:
            log.save(results.place / "migration.jsonl")
    return outcome


class _Results:
    """Writes results to the run folder; the constructor and the context are collective.

    Attributes
    ----------
    kept : int
        Number of evaluations in the table, set at the end of the context.
    """

    def __init__(self, search: Search, config: SearchConfig, objective: Objective) -> None:
        self.place = Path(str(config.run.dir)).absolute()  # an objective may call chdir
        self.kept = 0
        self._search = search
        comm, run = search.comm, config.run
        self.checkpoints = Checkpoints(self.place / "checkpoints", comm)
        if run.resume:  # before any file of another search is changed
            search.resume(self.checkpoints)
        done = search.evaluated if run.resume else None
        self._folder: RunFolder | None = None
        with comm.raise_on_all_ranks():
            if comm.rank == 0:
                if done is not None and not any(done.values()):
                    _check_unchanged(self.place, config)
                self._folder = RunFolder(self.place, config, run, used=has_values(self.place))
                self._folder.begin()
                if not run.resume:
                    remove_tables(self.place)
        self._table: EvaluationTable | None = None
        if config.keeps_evaluations:
            always, space = run.evaluations is True, search.algorithms[0].space
            self._table = EvaluationTable(
                self.place, comm, space, objective, always=always, done=done
            )
            search.keep(self._table)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._table is not None:
            if error is None or is_on_every_rank(error):
                self.kept = self._table.close()
            else:
                self._table.flush()
        if error is not None and self._folder is not None:
            if isinstance(error, StoppedError):
                self._folder.write_metrics(map(_record, self._search.history))
            self._folder.close()

    def observer(
        self, observer: Callable[[Moment, float], object] | None
    ) -> Callable[[Moment, float], object]:
        """Return an observer that also writes the metrics so far, every few seconds."""
        written = 0.0

        def observe(moment: Moment, seconds: float) -> None:
            nonlocal written
            if observer is not None:
                observer(moment, seconds)
            if seconds - written > _PAUSE:
                written = seconds
                assert self._folder is not None  # there are observers on rank 0 only
                self._folder.write_metrics(map(_record, [*self._search.history, moment]))

        return observe

    def finish(self, outcome: Outcome, summary: dict[str, Any]) -> None:
        """Write the metrics of the whole run, and then the summary."""
        if self._folder is not None:
            self._folder.write_metrics(map(_record, outcome.history))
            self._folder.write_summary(summary)


def _check_unchanged(place: Path, config: SearchConfig) -> None:
    """Raise if the evaluations are of another search; for a run without a checkpoint."""
    if not has_values(place):
        return
    before, now = (
        one.identity() | {"run.seed": one.run.seed, "islands": one.islands.model_dump()}
        for one in (load_search(place / "config.toml"), config)
    )
    for name, value in now.items():
        if before.get(name) != value:
            raise ConfigError(
                f"cannot resume: {name} was {before.get(name)!r} in {place} and is {value!r} now; "
                "restore it, or start anew with --set run.overwrite=true"
            )


def _record(moment: Moment) -> dict[str, Any]:
    record: dict[str, Any] = plain(moment._asdict())
    return record
