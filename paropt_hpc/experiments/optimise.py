"""Tunes the settings of a training: a search whose evaluations are trainings."""

import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal, cast

from pydantic import Field

from paropt_hpc._deprecation import compat, old_members
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics import Moment, Random, Space, Trial
from paropt_hpc.metaheuristics.config import SearchConfig, VariableConfig, build_space
from paropt_hpc.metaheuristics.minimise import minimise, sample
from paropt_hpc.runs import Section, check_agreement, load
from paropt_hpc.settings import Positive, validate
from paropt_hpc.train import Config, Trainer, load_config
from paropt_hpc.train.config import identity, load_accepted
from paropt_hpc.train.data import load_together
from paropt_hpc.train.defaults import with_fixed_defaults

__all__ = ["TuneConfig", "load_tuning", "optimise"]

_FITTED = "defaults follow the data"  # a fact that searches of earlier releases lack
# Keys of a strategy that release 0.6.0 did not store, and the setting whose default came with each.
_NEWER_DEFAULTS = {"mixing_momentum": "mixing_momentum", "synchronous_steps": "staleness_policy"}


@old_members("objective", "schedule")
class TuneSection(Section):
    """What to train, and how to search."""

    train: str = ""  # TOML file with the settings of the training
    figure: Literal["test_error", "final_loss"] = "test_error"  # what to minimise
    sampler: str = "tpe"  # how to choose points: `random`, `sobol`, `grid`, `tpe`, `gp`, ...
    trials: Positive | None = None  # number of evaluations; default: 20, or all of a grid
    pruner: Literal["none", "median", "asha", "hyperband"] = "none"  # end bad trainings early
    factor: Annotated[int, Field(ge=2)] = 3  # `asha`, `hyperband`: one in `factor` continues
    first: Positive = 1  # epochs until the first trainings end
    ranks_per_trial: Positive = 1  # ranks that train together
    max_failures: Positive = 20  # failures in a row that end the search
    seed: Annotated[int, Field(ge=0)] = 0  # of the sampler
    dir: str | None = None  # folder of the results; by default `runs/NAME`, after the file
    resume: bool = False  # continue with the saved evaluations
    parts: Positive = 1  # searches that share the folder, such as those of a job array
    part: Annotated[int, Field(ge=0)] = 0  # the number of this search among them, from 0


class TuneConfig(Section):
    """All settings of a tuning: the short form of a search."""

    tune: TuneSection = TuneSection()
    space: dict[str, VariableConfig] = Field(default={})

    @classmethod
    def upgraded(cls, values: dict[str, Any]) -> dict[str, Any]:
        """Accept ``tune.objective`` and ``tune.schedule``."""
        if isinstance(tune := values.get("tune"), dict) and {"objective", "schedule"} & {*tune}:
            values = compat("search_tuning.settings:upgrade")(values)
        return values

    def search(self) -> SearchConfig:
        """Convert these settings to those of a search."""
        t = self.tune
        trials = t.trials or (None if t.sampler == "grid" else 20)
        tables = {
            "objective": {"train": t.train, "figure": t.figure, "ranks": t.ranks_per_trial},
            "space": self.model_dump()["space"],
            "algorithm": {
                "name": t.sampler, "pruner": t.pruner, "first": t.first, "factor": t.factor,
            },
            "budget": {"evaluations": trials},
            "run": {
                name: getattr(t, name)
                for name in ("dir", "seed", "max_failures", "resume", "parts", "part")
            },
        }  # fmt: skip
        return validate(SearchConfig, tables, "[tune]")


def load_tuning(path: Path, assignments: Iterable[str] = ()) -> SearchConfig:
    """Read the settings of a tuning, and convert them to those of a search; local.

    Raises
    ------
    ConfigError
        Naming the key, what was expected, and what was found.
    """
    config = load(TuneConfig, path, assignments)
    if not config.tune.train:
        raise ConfigError("tune.train must name a file, the settings of the training to tune")
    if not config.space:
        raise ConfigError(f'{path}: there is nothing to tune; add a table [space."train.lr"]')
    folder = Path(config.tune.dir or Path("runs") / path.stem)
    if type(config.tune) is not TuneSection or any(folder.glob("trials*.jsonl")):
        return cast(SearchConfig, compat("search_tuning.settings:old_search")(config))
    return config.search()


def optimise(
    config: SearchConfig,
    comm: Communicator,
    observer: Callable[[Moment, float], object] | None = None,
) -> dict[str, Any]:
    """Run a search, whose evaluations may be trainings; collective.

    All trainings have the same seed. The value of one is its test error (the share of wrong labels;
    for regression the RMSE) or its final loss. A training whose loss is no longer finite has
    failed. See `paropt_hpc.metaheuristics.minimise` for the results and the errors.
    """
    if config.objective.train is None:
        return minimise(config, comm, observer)
    check_agreement(comm, config.model_dump(mode="json"))
    # A search that began with fixed defaults keeps them: its values must stay comparable.
    fitted = _records(comm, config, _FITTED)
    unknown = [key for key in _NEWER_DEFAULTS if not _records(comm, config, f"strategy.{key}")]
    with comm.raise_on_all_ranks():
        base = Path(config.objective.train)
        training = _trial_config(base, {}, fitted)
        _check_space(build_space(config.space), base, fitted)
    _check_same_training(comm, training)

    def objective(trial: Trial) -> float:
        own = _without_newer_defaults(_trial_config(base, trial.params, fitted), unknown)
        return _value(own, trial, config.objective.figure)

    facts = {"train.epochs": training.train.epochs} | ({_FITTED: True} if fitted else {})
    for section, values in identity(training).items():
        named = values if isinstance(values, dict) else {"": values}
        facts |= {f"{section}.{key}".rstrip("."): value for key, value in named.items()}
    if not _records(comm, config, "strategy.overlap") or training.strategy.get("tracking"):
        facts.pop("strategy.overlap", None)
    for key in unknown:
        if not training.strategy.get(key):
            facts.pop(f"strategy.{key}", None)
    return sample(config, comm, observer, training=objective, facts=facts)


def _without_newer_defaults(config: Config, unknown: list[str]) -> Config:
    """Mark settings as given, so that the trials of an older search all train by one rule."""
    strategy = config.strategy
    kept = [_NEWER_DEFAULTS[key] for key in unknown if key in dict(strategy)]
    strategy = strategy.model_copy(update={key: strategy.get(key) for key in kept})
    return config.model_copy(update={"strategy": strategy})


def _records(comm: Communicator, config: SearchConfig, fact: str) -> bool:
    """Return False if the search was begun by a release that did not store a fact; collective."""
    found = True
    if comm.rank == 0 and config.run.resume and config.folder is not None:
        with suppress(OSError, ValueError, TypeError):  # the search reports a damaged file
            found = fact in json.loads((config.folder / "objective.json").read_bytes())
    return bool(comm.gather_scalars(found)[0])


def _check_same_training(comm: Communicator, config: Config) -> None:
    """Raise unless all ranks have the same settings and the same data; collective."""
    check_agreement(comm, config.model_dump(mode="json"))
    data = load_together(comm, config.data, config.run.seed, config.model.dtype)
    check_agreement(comm, {"data": data.facts()})


def _check_space(space: Space, base: Path, fitted: bool = False) -> None:
    """Raise unless all variables are settings of a training, and accept values of the space."""
    for name in space.variables:
        section, _, key = name.partition(".")
        if section not in Config.model_fields or not key:
            raise ConfigError(f"space.{name!r} is no setting of a training, such as train.lr")
    faults = []
    for number in range(20):  # some combinations may be invalid, but not all
        try:
            _trial_config(base, space.decode(Random(space).suggest(number)), fitted)
            return
        except ConfigError as error:
            faults.append(error)
    raise faults[0]


def _trial_config(path: Path, params: dict[str, Any], fitted: bool = False) -> Config:
    """Return the settings of a training, which writes no files."""
    # Names last: they remove settings without effect, for example Adam removes the momentum.
    ordered = sorted(params.items(), key=lambda item: isinstance(item[1], str))
    assignments = [f"{name}={_toml(value)}" for name, value in ordered]
    if fitted:
        config = load_config(path, assignments)
    else:
        config = with_fixed_defaults(load_accepted(path, assignments))
    return config.model_copy(
        update={"run": config.run.model_copy(update={"dir": None, "resume": False})}
    )


def _toml(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if hasattr(value, "tolist"):
        value = value.tolist()
    return json.dumps(value) if isinstance(value, str | list) else repr(value)


def _value(config: Config, trial: Trial, figure: str) -> float:
    """Train, with a report after each epoch, and return the value."""

    def report(trainer: Trainer, record: dict[str, Any]) -> None:
        if record["epoch"] == trainer.config.train.epochs:
            return
        value = _test_error(record)
        if figure == "final_loss":
            value, _ = trainer.evaluate(trainer.data.train)
        trial.report(record["epoch"], value)

    summary = Trainer(config, trial.comm, on_epoch=report, signal=trial.show_life).run()
    return summary.final_loss if figure == "final_loss" else _test_error(vars(summary))


def _test_error(figures: dict[str, Any]) -> float:
    rmse = figures.get("test_rmse")
    return float(1 - figures["test_accuracy"] if rmse is None else rmse)
