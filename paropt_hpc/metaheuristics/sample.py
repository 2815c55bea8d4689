"""Runs a search by a sampler from its settings, and writes the results to a folder."""

import json
import math
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.algorithms.nsga2 import non_dominated_ranks
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.config import SearchConfig, load_search
from paropt_hpc.metaheuristics.objectives.evaluation import Scalar, Status
from paropt_hpc.metaheuristics.progress import Moment, Outcome, summary_of
from paropt_hpc.metaheuristics.record import Columns, Record, best_of, table_files
from paropt_hpc.metaheuristics.samplers.optuna_samplers import Pruner
from paropt_hpc.metaheuristics.samplers.sampler import Sampler
from paropt_hpc.metaheuristics.trial_table import TrialTable
from paropt_hpc.metaheuristics.trials.scheduler import run_trials
from paropt_hpc.metaheuristics.trials.trial import TrialObjective, trial_objective
from paropt_hpc.runs import FolderLock, to_toml, write_atomically

__all__ = ["read_evaluations", "sample"]

Observer = Callable[[Moment, float], object]


def sample(
    config: SearchConfig,
    comm: Communicator,
    observer: Observer | None = None,
    *,
    training: TrialObjective | None = None,
    facts: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Run a search by a sampler; collective, with the same result on every rank.

    If ``run.dir`` is set, this folder gets ``config.toml``, ``evaluations.csv`` with each point as
    soon as it is evaluated, and ``summary.json``.

    Parameters
    ----------
    config : SearchConfig
    comm : Communicator
    observer : callable, optional
        Called on rank 0 after each evaluation, with a `Moment` and the seconds so far.
    training : callable, optional
        The objective, if ``objective.train`` is set.
    facts : mapping, optional
        Names and values, besides the settings, that must not change when the search is resumed.

    Returns
    -------
    dict
        The summary, as `minimise` returns it.

    Raises
    ------
    ConfigError, DataError, EvaluationError, StoppedError
        On every rank.
    """
    started, pruner, table = time.perf_counter(), None, None
    about = config.algorithm
    with ExitStack() as held:
        with comm.raise_on_all_ranks():
            rows, sampler = config.build_sampler()
            objective = training if rows is None else trial_objective(rows)
            assert objective is not None
            if about.pruner != "none" and comm.rank == 0:
                pruner = Pruner(about.pruner, about.first, about.factor)
            budget = config.limits(sampler.limit)
        with comm.raise_on_all_ranks():
            if comm.rank == 0 and config.run.dir is not None:
                table = _table(config, config.columns(sampler.space), held, facts or {})
        before = len(table.records) if table is not None else 0

        try:
            records = run_trials(
                comm,
                objective,
                sampler,
                budget,
                pruner=pruner,
                table=table,
                part=(config.run.part, config.run.parts),
                ranks_per_trial=1 if training is None else int(config.objective.ranks),
                threads=getattr(rows, "threads", 1),
                max_failures=config.run.max_failures,
                observer=_reporting(observer, sampler.outputs, started),
            )
        except KeyboardInterrupt:
            if isinstance(rows, Scalar):
                rows.close()
            raise
        outcome = _outcome(records, sampler, budget, time.perf_counter() - started)
        summary = summary_of(outcome, sampler.space, comm.size, before) | {
            "kept": len(records),
            "pruned": sum(record.status == Status.PRUNED for record in records),
        }
        if comm.rank == 0 and config.run.dir is not None:
            path = Path(config.run.dir) / _named("summary.json", config)
            write_atomically(path, json.dumps(summary, indent=2) + "\n")
    return summary


def _reporting(
    observer: Observer | None, outputs: int, started: float
) -> Callable[[list[Record], int], None]:
    """Return what passes the state of a search to its observer."""

    def tell(records: list[Record], running: int) -> None:
        if observer is not None:
            best = best_of(records) if outputs == 1 else None
            value = math.nan if best is None or any(best.values[1:]) else best.values[0]
            moment = Moment(0, len(records), value, math.nan, math.nan)
            observer(moment, time.perf_counter() - started)

    return tell


def read_evaluations(folder: Path) -> tuple[Columns, list[Record]]:
    """Return the table of evaluations in a run folder; local.

    Raises
    ------
    ConfigError, DataError
        If the settings or the table cannot be read.
    """
    config = load_search(folder / "config.toml")
    columns = config.columns()
    return columns, [record for file in table_files(folder) for record in columns.read(file)]


def _reaches(record: Record, target: float) -> bool:
    return record.values[0] <= target and not any(record.values[1:])


def _outcome(records: list[Record], sampler: Sampler, budget: Budget, seconds: float) -> Outcome:
    best, front = None, None
    if sampler.outputs == 1:
        best = best_of(records)
    else:
        front = _front(records, sampler.outputs)
    failed = [record for record in records if record.status not in (Status.OK, Status.PRUNED)]
    reason = "evaluations"  # also if these are all points of a grid
    if best is not None and budget.target is not None and _reaches(best, budget.target):
        reason = "target"
    elif budget.seconds is not None and seconds > budget.seconds:
        reason = "seconds"
    return Outcome(
        best_x=None if best is None else best.row,
        best_f=math.inf if best is None else best.values[0],
        best_violation=0.0 if best is None else sum(best.values[1:]),
        evaluations=len(records),
        generations=0,
        failures=dict(Counter(Status(record.status).label for record in failed)),
        reason=reason,
        seconds=seconds,
        history=[],
        causes={Status(one.status).label: one.cause for one in reversed(failed) if one.cause},
        front=front,
    )


def _front(records: list[Record], outputs: int) -> tuple[Any, Any]:
    """Return the feasible non-dominated points, in the order of the first objective."""
    fit = [one for one in records if one.status == Status.OK and not any(one.values[outputs:])]
    if not fit:
        return np.empty((0, 0)), np.empty((0, outputs))
    x, f = (np.array([one.row for one in fit]), np.array([one.values[:outputs] for one in fit]))
    first = np.flatnonzero(non_dominated_ranks(f) == 0)
    first = first[np.argsort(f[first, 0], kind="stable")]
    return x[first], f[first]


def _table(
    config: SearchConfig, columns: Columns, held: ExitStack, facts: Mapping[str, Any]
) -> TrialTable:
    """Return the table in the run folder, which stays locked until `held` ends; on rank 0."""
    folder = Path(str(config.run.dir)).absolute()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        held.enter_context(closing(FolderLock(folder, _named(".lock", config))))
    except OSError as error:
        raise ConfigError(f"cannot write to {folder}: {error.strerror}") from None
    if config.run.overwrite and not config.run.resume:
        for file in table_files(folder):
            file.unlink()
    own = config.identity() | dict(facts)
    if config.run.resume and table_files(folder):
        _check_unchanged(folder, own)
    path = folder / _named("evaluations.csv", config)
    table = TrialTable(columns, path, resume=config.run.resume)
    (folder / _named("summary.json", config)).unlink(missing_ok=True)
    write_atomically(folder / "config.toml", to_toml(config))
    write_atomically(folder / "objective.json", json.dumps(own, indent=1) + "\n")
    return table


def _check_unchanged(folder: Path, own: dict[str, Any]) -> None:
    """Raise if the evaluations in the folder are of another objective."""
    path = folder / "objective.json"
    before = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    for name, value in json.loads(json.dumps(own)).items():
        if before.get(name) != value:
            raise ConfigError(
                f"cannot resume: {name} was {before.get(name)!r} in {folder} and is {value!r} "
                "now; restore it, or name another run.dir"
            )


def _named(name: str, config: SearchConfig) -> str:
    """Return the name of a file of this search; with several parts it has the part's number."""
    if config.run.parts == 1:
        return name
    stem, dot, suffix = name.rpartition(".")
    return f"{stem}-{config.run.part}{dot}{suffix}" if stem else f"{name}-{config.run.part}"
