"""`tune_training`: today's trainings as the trials of `tune`."""

from collections.abc import Callable
from pathlib import Path

from paropt_hpc._compat.search_tuning.pruning import ASHA
from paropt_hpc._compat.search_tuning.samplers import Sampler, SuccessiveHalving, make_sampler
from paropt_hpc._compat.search_tuning.settings import schedule_of, tune_of
from paropt_hpc._compat.search_tuning.table import Record, TrialTable
from paropt_hpc._compat.search_tuning.tune import Trial, tune
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.optimise import (
    TuneConfig,
    TuneSection,
    _check_space,
    _trial_config,
    _value,
)
from paropt_hpc.metaheuristics import Space
from paropt_hpc.metaheuristics.config import SearchConfig, build_space

__all__ = ["tune_training"]


def tune_training(
    config: TuneConfig | SearchConfig,
    comm: Communicator,
    observer: Callable[[list[Record], int], object] | None = None,
) -> tuple[Space, list[Record]]:
    """Try settings of a training; collective, with the same result on every rank."""
    settings = tune_of(config)
    base, schedule = Path(settings.train), schedule_of(settings)
    with comm.raise_on_all_ranks():
        if settings.pruner not in ("none", "asha"):
            raise ConfigError(
                f"tune.pruner = {settings.pruner!r} does not work with trials.jsonl; use 'asha', "
                "or today's keys and another tune.dir"
            )
        space, epochs = build_space(config.space), _trial_config(base, {}).train.epochs
        _check_space(space, base)
        sampler = make_sampler(settings.sampler, space, settings.seed)
        trials = settings.trials or sampler.limit or 20
        if schedule == "halving":
            sampler = _halving(settings, sampler, epochs)
        table = _table(settings, space) if comm.rank == 0 else None

    def objective(trial: Trial) -> float:
        limit = {} if trial.budget is None else {"train.epochs": min(trial.budget, epochs)}
        return _value(_trial_config(base, trial.params | limit), trial, settings.figure)

    return space, tune(
        comm,
        objective,
        sampler,
        trials=None if schedule == "halving" else trials,
        pruner=ASHA(settings.first, settings.factor) if schedule == "asha" else None,
        table=table,
        part=(settings.part, int(settings.parts)),
        ranks_per_trial=settings.ranks_per_trial,
        max_failures=settings.max_failures,
        observer=observer,
    )


def _table(settings: TuneSection, space: Space) -> TrialTable:
    """Return the table of the trials; that of a part has a file of its own beside the others'."""
    if settings.dir is None:
        return TrialTable()
    name = "trials.jsonl" if settings.parts == 1 else f"trials-{settings.part}.jsonl"
    path = Path(settings.dir) / name
    table = TrialTable(path, resume=settings.resume, shared="trials*.jsonl")
    for record in table.records:
        try:
            space.encode(record.params)
        except ValueError as error:
            raise ConfigError(
                f"cannot resume: {settings.dir} holds trials of another space ({error}); restore "
                "it, or name another tune.dir"
            ) from None
    return table


def _halving(settings: TuneSection, sampler: Sampler, epochs: int) -> Sampler:
    if settings.parts != 1:
        raise ConfigError(
            "tune.schedule = 'halving' compares all trials of a rung, which parts cannot; "
            "use 'asha', or leave tune.parts at 1"
        )
    if settings.sampler not in ("random", "halton"):
        raise ConfigError("tune.schedule = 'halving' needs tune.sampler = 'random' or 'halton'")
    trials, rungs = settings.trials or 27, 1
    while settings.first * settings.factor**rungs <= epochs and trials >= settings.factor**rungs:
        rungs += 1
    return SuccessiveHalving(sampler, trials, settings.first, settings.factor, rungs=rungs)
