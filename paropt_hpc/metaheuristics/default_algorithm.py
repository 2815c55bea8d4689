"""The table that chooses the default algorithm of a search.

Its first part chooses a plain algorithm, and its second part the faster form of that. The plain one
stays where the faster one does not suit, or lacks an option that the user has set.

``bench_defaults.py``, ``bench_few_evaluations.py``, ``bench_annealing.py`` and ``bench_genetic.py``
in ``benchmarks/search`` compare the candidates.
"""

from collections.abc import Callable, Iterator
from importlib.util import find_spec
from typing import Any, NamedTuple

from paropt_hpc.errors import install_hint
from paropt_hpc.metaheuristics._parallel import Sizes
from paropt_hpc.metaheuristics._schedules import exploration
from paropt_hpc.metaheuristics._traits import Traits
from paropt_hpc.metaheuristics.algorithms._box_cmaes import MAX_FULL
from paropt_hpc.metaheuristics.sections import LEAST_SQUARES, AlgorithmConfig, options_of

Settings = dict[str, Any]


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
    sizes = Sizes(AlgorithmConfig(name="nsga2"), search.space, search.islands.count)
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
          LEAST_SQUARES, "there are measurements, and real variables"),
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
    if not search.tuning <= {"start", *options_of(rule.choice)}:
        return None
    return {"name": rule.choice, **rule.options(search)}


def replaces_ga(algorithm: AlgorithmConfig) -> bool:
    """Return whether an automatic choice is a faster form of ``ga``."""
    return algorithm.name == "fresh-ga" or bool(getattr(algorithm, "learn_choices", False))
