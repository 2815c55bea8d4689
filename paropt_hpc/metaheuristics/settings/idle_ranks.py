"""The warnings that a search does not fit the ranks and cores that share it.

The default population does not follow from their number, or the result would depend on it.
"""

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass

from paropt_hpc.metaheuristics.algorithms.algorithm import Algorithm
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Vectorised
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.metaheuristics.settings.parallelism import (
    MAX_MEMBERS,
    Sizes,
    asynchronous_form,
    has_asynchronous_form,
)
from paropt_hpc.metaheuristics.settings.sections import options_of
from paropt_hpc.metaheuristics.space import Space

_log = logging.getLogger(__name__)
_MAX_IDLE = 1 / 3  # share of the time
_CROWDED = 4  # workers for each member of a sampler
_MANY = 16  # workers; fewer lose less by waiting than a sampler does by learning late


@dataclass
class Advice:
    """Warns with the settings that help, as arguments of `minimize` if the search `is_call`."""

    config: SearchConfig
    space: Space
    is_call: bool
    has_tolerance: bool = False

    def __post_init__(self) -> None:
        self._name = self.config.algorithm.name
        self._sizes = Sizes(self.config.algorithm, self.space, self.config.islands.count)

    def for_generations(
        self, objective: Objective, algorithms: Sequence[Algorithm], ranks: int
    ) -> None:
        """Warn if a generation is too small for ``run.parallel``, or for the ranks."""
        points = sum(one._paropt_lasting_size for one in algorithms)
        if points + len(algorithms) <= (self.config.run.parallel or 0):
            self._below_parallel(points)
            return
        if isinstance(objective, Vectorised) and objective.repeatable and self._name != "mmas":
            return  # evaluated all at once, mostly by native code
        at_once = ranks * getattr(objective, "threads", 1) * getattr(objective, "workers", 1)
        slots = math.ceil(points / at_once) * at_once
        is_idle = points < at_once or slots - points > _MAX_IDLE * slots
        if is_idle and at_once != self.config.run.parallel:
            remedy = self._remedy(at_once, slots)
            if len(algorithms) == 1 and at_once >= _MANY and self._may_be_asynchronous():
                setting = self._set("run.asynchronous", True)
                remedy += f"; only if their durations vary by 50% or more, add {setting}"
            _log.warning(
                "%d evaluations can run at the same time, but a generation of %r has only %d, so "
                "ranks and cores wait %.0f%% of the time; %s",
                at_once, self._name, points, 100 * (1 - points / slots), remedy,
            )  # fmt: skip

    def _may_be_asynchronous(self) -> bool:
        """Return whether ``run.asynchronous`` goes with the other settings."""
        config = self.config
        if self.has_tolerance or config.budget.generations or config.run.only_for_populations():
            return False
        if self._name in ("ga", "fresh-ga") and "permutation" not in self.space.kinds:
            return False  # `steady-ga` would undo what `parallel` gains there
        if not has_asynchronous_form(self._name):
            return False
        return {*config.algorithm.options()} <= options_of(asynchronous_form(self._name)["name"])

    def for_sampler(self, population: int | None, at_once: int | None, workers: int) -> None:
        """Warn if a sampler runs fewer evaluations `at_once` than it could, or far too many."""
        if at_once and at_once != self.config.run.parallel:
            self._below_parallel(at_once)
        elif at_once and at_once < workers:
            _log.warning(
                "%d evaluations can run at the same time, but the search is sized for %d; %s",
                workers, at_once, self._remedy(workers, workers),
            )  # fmt: skip
        elif not at_once and population and population < min(workers / _CROWDED, MAX_MEMBERS):
            _log.warning(
                "%d evaluations run at the same time, but %r has only %d members, so it learns "
                "from outdated points; %s",
                workers, self._name, population, self._remedy(workers, workers),
            )  # fmt: skip

    def _below_parallel(self, usable: int) -> None:
        parallel, budget = self.config.run.parallel or 0, self.config.budget.evaluations
        enough = self._sizes.enough(parallel)
        is_short = budget is not None and budget < enough
        cause, remedy = "with its budget", f"set {self._set('budget.evaluations', enough)}"
        if self._is_sized_by_user or not is_short:
            cause = "with its population" + " and budget" * is_short
            remedy = "set no population" + f", and {remedy}" * is_short
        remedy += " to leave enough generations" * is_short
        _log.warning(
            "%s, %r can use only %d of %d ranks or workers; for all, %s%s",
            cause, self._name, usable, parallel, remedy, self._afterwords(),
        )  # fmt: skip

    @property
    def _is_sized_by_user(self) -> bool:
        """Whether there is a population, and not that which the search would have chosen."""
        config, budget = self.config, self.config.budget
        own = (config.algorithm.model_extra or {}).get("population")
        if own is None or config.is_untuned:
            return False
        if not config.run.parallel:
            return True
        usual = self._sizes.usual(budget.evaluations)
        limits = budget.evaluations, budget.generations
        return bool(own != self._sizes.population(config.run.parallel, usual, *limits))

    def _remedy(self, workers: int, points: int) -> str:
        text, budget = f"set {self._set('run.parallel', workers)}", self.config.budget.evaluations
        if self._sizes.has_population and budget and budget < self._sizes.enough(points):
            text += f" and {self._set('budget.evaluations', self._sizes.enough(points))} or more"
        return text + ", and no population" * self._is_sized_by_user + self._afterwords()

    def _afterwords(self) -> str:
        text = " (a resumed run keeps its size)" * self.config.run.resume
        if self._name == "sa":
            text += "; but more chains hardly help, so prefer the algorithm 'auto'"
        return text

    def _set(self, key: str, value: int) -> str:
        return f"{key.partition('.')[2]}={value}" if self.is_call else f"{key} = {value}".lower()
