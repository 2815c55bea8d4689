"""The options by which an algorithm ends its schedule with the budget.

They never depend on the number of ranks, or the result would too.
``benchmarks/search/bench_classics.py`` measures those of simulated annealing.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from paropt_hpc.metaheuristics.algorithms.algorithm import ALGORITHMS, parameters_of
from paropt_hpc.metaheuristics.algorithms.shared_annealing import fitted_cycle
from paropt_hpc.metaheuristics.algorithms.temperature import moves_to_settle
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.samplers.sampler import SAMPLERS
from paropt_hpc.metaheuristics.samplers.sequences import Grid
from paropt_hpc.metaheuristics.space import Space

#: the option of each algorithm that sets the length of its schedule
LENGTHS = {"sa": "steps", "lshade": "budget", "tpe-cmaes": "explore", "shared-sa": "cycle"}
_CHAINS, _STEPS = 20, 2000  # of annealing without a budget
_EVALUATIONS_PER_START = 5
_TEMPERATURES = {"start_temperature", "end_temperature"}
#: the option that is set with each length
_COMPANIONS = {"steps": "cooling", "budget": "restart"}
_LAST_MEMBERS = 4  # of L-SHADE
#: evaluations up to which a model of the objective pays
FEW = 500
_EXPLORE = 0.4  # share of the evaluations before the refinement


def exploration(evaluations: int) -> int:
    """Return how many evaluations of a budget ``tpe-cmaes`` spends before its refinement."""
    return max(10, round(_EXPLORE * min(evaluations, FEW)))


def _kind(name: str) -> Any:
    return ALGORITHMS.get(name) or SAMPLERS.get(name)


def _base(name: str) -> str:
    """Return the name of our algorithm from which a registered class derives; or its own name."""
    ours = (one for one in getattr(_kind(name), "__mro__", ()) if _kind(getattr(one, "name", "")))
    bases = [one.name for one in ours if one.__module__.startswith("paropt_hpc.")]
    return next(iter(bases), name)


def _decided(name: str) -> set[str]:
    """Return the options of its base that a subclass lacks, or for which it has defaults."""
    if _base(name) == name:
        return set()
    own, usual = parameters_of(_kind(name)), parameters_of(_kind(_base(name)))
    return {key for key in usual if key not in own or own[key].default != usual[key].default}


def open_options(names: Sequence[str], given: Mapping[str, Any]) -> set[str]:
    """Return the options of some algorithms that follow from the budget, since they are unset."""
    bases, decided = {*map(_base, names)}, {*given}.union(*map(_decided, names))
    unset = {LENGTHS[name] for name in bases if name in LENGTHS} - decided
    unset |= {_COMPANIONS[key] for key in unset & {*_COMPANIONS}} - decided
    if bases == {"grid"}:
        return {"points"} - decided
    # Given steps were chosen for the usual chains, and all islands share `population`.
    of_chains = {"population", "redraw", "starts"} - decided  # stored runs have `redraw`
    return unset | of_chains if unset and bases == {"sa"} else unset


def fitted_options(
    unset: set[str], given: Mapping[str, Any], space: Space, budget: Budget, islands: int
) -> dict[str, Any]:
    """Return values for those of the `open_options` that the budget determines."""
    evaluations = budget.evaluations and max(1, budget.evaluations // islands)
    values: dict[str, Any] = {}
    chains = given.get("population", _CHAINS)
    if evaluations and "population" in unset:
        # One chain that settles beats several that do not.
        moves = min(moves_to_settle(space), evaluations, budget.generations or evaluations)
        most = given["starts"] if isinstance(given.get("starts"), int) else _CHAINS
        chains = values["population"] = min(evaluations // moves, most, _CHAINS)
        if chains < _CHAINS:  # so few may all start in the wrong region
            values["starts"] = max(chains, min(evaluations // _EVALUATIONS_PER_START, _CHAINS))
    is_valid = isinstance(chains, int) and chains > 0  # or the algorithm refuses it
    if is_valid and (steps := _steps(space, budget, evaluations and -(-evaluations // chains))):
        values["steps"] = steps
        if not _TEMPERATURES & {*given}:
            values["cooling"] = "steered"
    if evaluations:
        values["explore"] = exploration(evaluations)
        # Within a number of generations, fewer members would only mean fewer evaluations.
        if (budget.generations or evaluations) * _LAST_MEMBERS >= evaluations:
            values["budget"], values["restart"] = evaluations, True
    if evaluations and "points" in unset and (points := _grid_points(space, evaluations)):
        values["points"] = points
    values["cycle"] = fitted_cycle(given, space, budget, islands)
    return {key: value for key, value in values.items() if key in unset}


def own_options(name: str, names: Sequence[str], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of islands of one algorithm, without the schedules of the others."""
    others = {LENGTHS.get(_base(one)) for one in names} - {LENGTHS.get(_base(name))}
    others |= {companion for key, companion in _COMPANIONS.items() if key in others}
    return {key: value for key, value in options.items() if key not in others}


def cut_short(
    names: Sequence[str], options: Mapping[str, Any], generations: int, evaluations: int
) -> str | None:
    """Return an algorithm whose schedule is longer than these counts of an island."""
    for name in filter(length_option, names):
        if option := parameters_of(_kind(name)).get(length_option(name)):
            length = options.get(option.name, option.default)
            if length and (generations if option.name == "steps" else evaluations) < length:
                return name
    return None


def length_option(name: str) -> str:
    """Return the option that sets the length of an algorithm's schedule; empty if it has none."""
    return LENGTHS.get(_base(name), "")


def _grid_points(space: Space, evaluations: int) -> int:
    """Return the most values of a variable that fit into a budget; 0 if the default does."""
    fitting = (n for n in range(Grid.points, 2, -1) if Grid(space, points=n).fits(evaluations))
    points = next(fitting, 2)
    return 0 if points == Grid.points else points


def _steps(space: Space, budget: Budget, affordable: int | None) -> int:
    """Return the generations in which annealing cools down; 0 if the budget does not tell."""
    steps = min(filter(None, (affordable, budget.generations)), default=0)
    if budget.target is None and budget.seconds is None:
        return steps
    # The counts may then be far beyond what the user means to wait for.
    return min(steps, max(_STEPS, moves_to_settle(space)))
