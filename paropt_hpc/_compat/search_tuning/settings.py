"""``tune.objective`` and ``tune.schedule``, which are ``tune.figure`` and ``tune.pruner`` today."""

import warnings
from typing import Any, Literal

from paropt_hpc._deprecation import warn
from paropt_hpc.experiments.optimise import TuneConfig, TuneSection
from paropt_hpc.metaheuristics.config import SearchConfig
from paropt_hpc.settings import Section, validate


class OldKeys(Section):
    """The keys of ``[tune]`` that have other names today."""

    objective: Literal["test_error", "final_loss"] = "test_error"
    schedule: Literal["none", "asha", "halving"] = "none"


class OldSection(TuneSection):
    """The table ``[tune]`` of a file with one of these keys."""

    halving: bool = False


with warnings.catch_warnings():
    warnings.filterwarnings("ignore", ".*shadows")  # the field replaces the deprecated attribute

    class OldSearch(SearchConfig):
        """A tuning that `search_tuning.command` runs."""

        tune: TuneSection = TuneSection()


def upgrade(values: dict[str, Any]) -> dict[str, Any]:
    """Return the tables of a tuning with today's keys."""
    tune = dict(values["tune"])
    validate(OldKeys, {key: tune[key] for key in OldKeys.model_fields if key in tune}, "[tune]")
    for old, new in (("objective", "figure"), ("schedule", "pruner")):
        if old in tune:
            warn(f"tune.{old}", f"tune.{new} = {tune[old]!r}".replace("halving", "asha"))
            tune.setdefault(new, tune.pop(old))  # today's key wins, as from --set
    if tune.get("pruner") == "halving":
        tune |= {"pruner": "none", "halving": True}
    return values | {"tune": validate(OldSection, tune, "[tune]")}


def old_search(config: TuneConfig) -> OldSearch:
    """Return a search that remembers its table ``[tune]``."""
    return OldSearch.model_construct(**dict(config.search()), tune=config.tune)


def schedule_of(tune: TuneSection) -> str:
    """Return ``tune.schedule``."""
    return "halving" if isinstance(tune, OldSection) and tune.halving else tune.pruner


def tune_of(config: TuneConfig | SearchConfig) -> TuneSection:
    """Return the table ``[tune]`` from which `load_tuning` has made a search."""
    if isinstance(config, TuneConfig) or "tune" in vars(config):
        section: TuneSection = vars(config)["tune"]
        return section
    if config.objective.train is None:
        raise AttributeError("only the search of a training has a table 'tune'")
    same = {**dict(config.objective), **dict(config.algorithm), **dict(config.run)}
    same |= {"sampler": same["name"], "ranks_per_trial": same["ranks"]}
    same |= {"trials": config.budget.evaluations}
    return TuneSection(**{key: same[key] for key in TuneSection.model_fields if key in same})


schedule, tune = property(schedule_of), property(tune_of)
