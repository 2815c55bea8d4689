"""Chooses the default algorithm of a search, by a table of the problem's traits.

Its first part chooses a plain algorithm, and its second part the faster form of that. The plain one
stays where the faster one does not suit, or lacks an option that the user has set.

``bench_defaults.py``, ``bench_few_evaluations.py``, ``bench_annealing.py`` and ``bench_genetic.py``
in ``benchmarks/search`` compare the candidates.

These settings change the default algorithm:

- ``asynchronous``: ``steady-box-cmaes`` for numbers, else ``steady-ga``.
- ``noisy``, with choices, bits or a permutation: ``ga``.
- ``tol``, ``atol`` or a number of generations, with discrete variables: ``ipop-cmaes`` for numbers,
  else ``ga``; their generations can converge.
- a population or islands, with a permutation: ``ga``.
- only a target in a settings file, above 200 variables: ``sep-cmaes``, which ends by itself.
- an option that only ``ga`` or ``de`` has: that algorithm.

With constraints, a real variable and a variable of two values, ``box-cmaes`` gets the option
``switches``, for a bit that switches a constraint, as in ``x <= 100 * is_on``. With ``parallel``,
``nsga2`` has a smaller population if the search is short and has no integers. With choices or bits,
a callback receives a fixed number of the best members as the population.

``minimize`` and ``paropt optimize`` fit the schedules of ``sa``, ``shared-sa``, ``lshade`` and
``tpe-cmaes``, and the ``points`` of ``grid``, to the budget, unless you set them. A time limit or a
target alone does not tell how long the run will be, so the schedule then has its default length. A
subclass that you register inherits the schedule, if its constructor takes these options or
``**options``, and has no other defaults for them.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.errors import install_hint
from paropt_hpc.metaheuristics.algorithms.box_cmaes import CHOICES, MAX_FULL
from paropt_hpc.metaheuristics.algorithms.user_operators import is_own
from paropt_hpc.metaheuristics.objectives.config import ObjectiveConfig
from paropt_hpc.metaheuristics.schedules import FEW, exploration
from paropt_hpc.metaheuristics.settings import sections
from paropt_hpc.metaheuristics.settings.parallelism import Sizes
from paropt_hpc.metaheuristics.space import Space

_MAX_CHOICES = 2  # for each number; with more, the genetic algorithm is better

Settings = dict[str, Any]


@dataclass(frozen=True)
class Traits:
    """The settings of a search, and what its caller allows; see `SearchConfig.with_algorithm`."""

    space: Space
    objective: ObjectiveConfig
    algorithm: sections.AlgorithmConfig
    islands: sections.IslandsConfig
    budget: sections.BudgetConfig
    run: sections.SearchRunConfig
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
        return self.options <= {"start", *sections.options_of(name)}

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
        return bool(self.budget.generations) or self.islands != sections.IslandsConfig()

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


class _Rule(NamedTuple):
    #: the algorithms that it replaces
    names: tuple[str, ...]
    applies: Callable[[Traits], object]
    #: what takes their place; None keeps them
    choice: str | None
    #: for the log; `s` stands for the traits
    reason: str = ""
    options: Callable[[Traits], Settings] = lambda _: {}


def _can_model(search: Traits) -> bool:
    return bool(search.is_short and find_spec("optuna") and find_spec("cmaes"))


def _members(search: Traits) -> Settings:
    """Return fewer than the usual 100 members if those would leave under four generations."""
    return {"population": max(4, search.evaluations // 4)} if 0 < search.evaluations < 400 else {}


def _fresh_members(search: Traits) -> Settings:
    return _members(search) if search.evaluations < 4 * 32 else {}


def _steady_members(search: Traits) -> Settings:
    return {"population": min(32, max(4, search.evaluations // 4))}


def _front_members(search: Traits) -> Settings:
    usual = _members(search)
    sizes = Sizes(sections.AlgorithmConfig(name="nsga2"), search.space, search.islands.count)
    parallel = search.run.parallel or 1
    return usual | sizes.for_front(parallel, usual.get("population"), search.budget.evaluations)


def _box_options(search: Traits) -> Settings:
    needs = {"learn_choices": not search.has_only_numbers, "switches": search.has_switches}
    return {name: True for name, is_needed in needs.items() if is_needed}


def _only_de_takes_options(search: Traits) -> bool:
    others = (rule for rule in _rules_for("auto") if rule.choice != "de")
    usual = next(rule for rule in others if rule.applies(search))
    return search.has_options_of("de") and not search.has_options_of(str(usual.choice))


_AUTO = ("auto",)
_CMA = ("ipop-cmaes", "sep-cmaes")
_SHORT = "there are only {s.evaluations} evaluations"
_ASYNCHRONOUS = "the search is asynchronous"

#: For each name, the first rule that applies wins.
_RULES = (
    # Defaults that a setting demands.
    _Rule(_AUTO, lambda s: s.needs_sampler,
          "tpe", "trainings, pruners and run.parts need a sampler"),
    _Rule(_AUTO, lambda s: s.refines and not (s.needs_generations or s.is_discrete),
          sections.LEAST_SQUARES, "there are measurements, and real variables"),
    _Rule(_AUTO, lambda s: "move" in s.options,
          "shared-sa", "there is a move"),
    _Rule(_AUTO, lambda s: s.has_own_operators and not s.has_front,
          "ga", "there is a crossover or a mutation"),
    _Rule(_AUTO, lambda s: s.objective.tsplib is not None and s.has_options_of("mmas"),
          "mmas", "the objective is a tour"),
    _Rule(_AUTO, _only_de_takes_options,
          "de", "it has the options {options}"),

    # Default samplers.
    _Rule(_AUTO, lambda s: s.is_short and s.has_front,
          "steady-ga", _SHORT + ", and {s.objective.outputs} objectives", _steady_members),
    _Rule(_AUTO, lambda s: s.is_short and s.has_permutation,
          "steady-ga", _SHORT + ", and a permutation", _steady_members),
    _Rule(_AUTO, lambda s: s.has_only_numbers and _can_model(s),
          "tpe-cmaes", _SHORT, lambda s: {"explore": exploration(s.evaluations)}),
    _Rule(_AUTO, lambda s: _can_model(s) and not (s.has_start and s.has_reals_and_few_choices),
          "catcma", _SHORT + ", and categories"),
    _Rule(_AUTO, lambda s: s.run.asynchronous and (s.has_front or not s.has_only_numbers),
          "steady-ga", _ASYNCHRONOUS + "{missing}"),
    _Rule(_AUTO, lambda s: s.run.asynchronous,
          "steady-cmaes", _ASYNCHRONOUS + ", and all variables are numbers",
          lambda s: {"separable": True} if s.space.dimension > MAX_FULL else {}),

    # Default population algorithms.
    _Rule(_AUTO, lambda s: s.has_front,
          "nsga2", "there are {s.objective.outputs} objectives", _members),
    _Rule(_AUTO, lambda s: s.is_one_permutation and s.suits_chain,
          "shared-sa", "there is a permutation", _members),
    _Rule(_AUTO, lambda s: s.has_permutation,
          "ga", "there is a permutation", _members),
    _Rule(_AUTO, lambda s: not s.has_only_numbers,
          "ga", "there are categories{missing}", _members),
    _Rule(_AUTO, lambda s: s.space.dimension > MAX_FULL,
          "sep-cmaes", "there are {s.space.dimension} variables{missing}"),
    _Rule(_AUTO, lambda _: True,
          "ipop-cmaes", "all variables are numbers{missing}"),

    # Faster forms. Those that select more greedily would cling to a lucky value.
    _Rule(("ga", "nsga2"), lambda s: s.objective.noisy, None),
    # The integers of `box-cmaes` keep moving, so the values of a generation never agree.
    _Rule((*_CMA, "steady-cmaes", "ga", "nsga2"), lambda s: s.must_settle, None),
    # It ends by itself if the target is out of reach; restarts would not.
    _Rule(("sep-cmaes",), lambda s: s.has_only_target, None),
    _Rule(_CMA, lambda s: s.has_only_numbers, "box-cmaes", options=_box_options),
    _Rule(("steady-cmaes",), lambda s: s.has_only_numbers, "steady-box-cmaes",
          options=lambda s: {"noisy": True} if s.objective.noisy else {}),
    _Rule(("nsga2",), lambda s: s.run.parallel and not s.tuning, "nsga2", options=_front_members),
    _Rule(("ga",), lambda s: s.has_reals_and_few_choices, "box-cmaes",
          options=_box_options),
    _Rule(("ga",), lambda s: not s.has_permutation, "fresh-ga", options=_fresh_members),
)  # fmt: skip


def _rules_for(name: str) -> Iterator[_Rule]:
    return (rule for rule in _RULES if name in rule.names)


def default_algorithm(search: Traits) -> tuple[Settings, str]:
    """Return the settings of the default, and the reason for it."""
    rule = next(rule for rule in _rules_for("auto") if rule.applies(search))
    missing = ""
    if search.is_short and not _can_model(search):
        extra = install_hint("optuna", "cmaes")
        missing = f" ({_SHORT.format(s=search)}: better algorithms for that need {extra})"
    options = ", ".join(sorted(search.options - {"start"}))
    reason = rule.reason.format(s=search, missing=missing, options=options)
    plain = {"name": rule.choice, **rule.options(search)}
    return _faster_form(str(rule.choice), search) or plain, reason


def _faster_form(name: str, search: Traits) -> Settings | None:
    """Return the settings that need fewer evaluations than an algorithm, if any suit the search."""
    rule = next((rule for rule in _rules_for(name) if rule.applies(search)), None)
    if rule is None or rule.choice is None:
        return None
    if not search.tuning <= {"start", *sections.options_of(rule.choice)}:
        return None
    return {"name": rule.choice, **rule.options(search)}


def replaces_ga(algorithm: sections.AlgorithmConfig) -> bool:
    """Return whether an automatic choice is a faster form of ``ga``."""
    return algorithm.name == "fresh-ga" or bool(getattr(algorithm, "learn_choices", False))
