"""The facts about a search that decide which algorithm suits it."""

from dataclasses import dataclass
from typing import Any

import numpy as np

from paropt_hpc.metaheuristics._schedules import FEW
from paropt_hpc.metaheuristics.algorithms._choices import CHOICES
from paropt_hpc.metaheuristics.algorithms._own_operators import is_own
from paropt_hpc.metaheuristics.objectives.config import ObjectiveConfig
from paropt_hpc.metaheuristics.sections import (
    AlgorithmConfig,
    BudgetConfig,
    IslandsConfig,
    SearchRunConfig,
    options_of,
)
from paropt_hpc.metaheuristics.space import Space

_MAX_CHOICES = 2  # for each number; with more, the genetic algorithm is better


@dataclass(frozen=True)
class Traits:
    """The settings of a search, and what its caller allows; see `SearchConfig.with_algorithm`."""

    space: Space
    objective: ObjectiveConfig
    algorithm: AlgorithmConfig
    islands: IslandsConfig
    budget: BudgetConfig
    run: SearchRunConfig
    #: those of the budget that the algorithm may spend; 0 without a limit
    evaluations: int
    #: whether least squares can fit the objective to measurements
    refines: bool
    has_tolerance: bool
    allows_samplers: bool = True

    @property
    def has_only_numbers(self) -> bool:
        """Whether all variables are reals or integers."""
        return {*self.space.kinds} <= {"real", "integer"}

    @property
    def has_permutation(self) -> bool:
        """Whether any variable is a permutation."""
        return "permutation" in self.space.kinds

    @property
    def is_one_permutation(self) -> bool:
        """Whether a permutation is the only variable."""
        return self.has_permutation and len(self.space.variables) == 1

    @property
    def has_reals_and_few_choices(self) -> bool:
        """Whether there are reals, no permutation, and at most a few choices for each number."""
        kinds = self.space.kinds
        choices = sum(map(kinds.count, CHOICES))
        are_few = choices <= _MAX_CHOICES * (len(kinds) - choices)
        return "real" in kinds and are_few and not self.has_permutation

    @property
    def has_switches(self) -> bool:
        """Whether a bit, or any variable of two values, may switch a constraint on a real."""
        has_bits = bool((self.space.levels == 2).any())
        return self.objective.constrained and has_bits and "real" in self.space.kinds

    @property
    def is_discrete(self) -> bool:
        """Whether any variable has finitely many values."""
        return bool(np.isfinite(self.space.levels).any())

    @property
    def has_start(self) -> bool:
        """Whether the settings have a guess or earlier results."""
        return "start" in self._given or bool(self.run.earlier)

    @property
    def has_front(self) -> bool:
        """Whether there are several objectives."""
        return self.objective.outputs > 1

    @property
    def _given(self) -> dict[str, Any]:
        return self.algorithm.model_extra or {}

    @property
    def options(self) -> set[str]:
        """The names of the given options; a `start` by name is a guess, which all take."""
        is_guess = isinstance(self._given.get("start"), dict)
        return {*self._given} - ({"start"} if is_guess else set())

    @property
    def tuning(self) -> set[str]:
        """The `options`, and ``constraints`` unless it has its default."""
        return self.options | ({"constraints"} if self.algorithm.constraints != "rules" else set())

    def has_options_of(self, name: str) -> bool:
        """Return whether an algorithm takes all given options."""
        return self.options <= {"start", *options_of(name)}

    @property
    def has_own_operators(self) -> bool:
        """Whether crossover or mutation is a function of the user's."""
        return any(is_own(self._given.get(name)) for name in ("crossover", "mutation"))

    @property
    def needs_sampler(self) -> bool:
        """Whether a setting rules out generations."""
        return bool(self.objective.train or self.run.parts > 1 or self.algorithm.pruner != "none")

    @property
    def needs_generations(self) -> bool:
        """Whether a setting other than `start` is meant for a population algorithm."""
        is_tuned = self.tuning - {"start"}
        return bool(is_tuned or self._counts_generations or self.run.only_for_populations())

    @property
    def _counts_generations(self) -> bool:
        return bool(self.budget.generations) or self.islands != IslandsConfig()

    @property
    def is_short(self) -> bool:
        """Whether the evaluations are few and expensive, and a sampler may propose them."""
        if not 0 < self.evaluations <= FEW:
            return False
        if self.run.asynchronous:
            return self.has_front or not self.has_only_numbers
        about = self.objective
        is_cheap = about.benchmark is not None or about.tsplib is not None or about.kind != "scalar"
        return self.allows_samplers and not (is_cheap or self.options or self.needs_generations)

    @property
    def suits_chain(self) -> bool:
        """Whether one chain of annealing can stand in for a population."""
        # A chain would cling to a lucky value of a noisy objective.
        if self.objective.noisy or self._counts_generations or self.has_tolerance:
            return False
        return self.options <= {"start", "cycle"}

    @property
    def must_settle(self) -> bool:
        """Whether a generation must converge, although it is discrete or a front."""
        is_judged = self.has_tolerance or bool(self.budget.generations)
        return is_judged and (self.is_discrete or self.has_front)

    @property
    def has_only_target(self) -> bool:
        """Whether no limit ends a search that misses its target."""
        return {*self.budget.model_dump(exclude_none=True)} == {"target"}
