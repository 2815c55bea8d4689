"""What ``run.parallel`` and ``run.asynchronous`` mean for each algorithm.

A larger population needs fewer generations, but more evaluations. So it grows only as far as the
budget leaves enough *rounds*, in each of which every rank evaluates one point. Nothing here depends
on the number of ranks, or the result would too.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.algorithms.algorithm import (
    ALGORITHMS,
    listed_names,
    make,
    parameters_of,
)
from paropt_hpc.metaheuristics.algorithms.box_cmaes import CHOICES
from paropt_hpc.metaheuristics.algorithms.shared_annealing import (
    _OWN_TRIALS,
    _TRIALS,
    default_trials,
    has_numbers,
)
from paropt_hpc.metaheuristics.algorithms.temperature import moves_to_settle
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.samplers.sampler import SAMPLERS, make_sampler
from paropt_hpc.metaheuristics.schedules import fitted_options
from paropt_hpc.metaheuristics.settings.sections import AlgorithmConfig, options_of
from paropt_hpc.metaheuristics.space import Space

#: evaluations by default, without `parallel`
PER_VARIABLE = 1000
#: evaluations that a sampler can run for each member; with more, it learns from too old points
MAX_LAG = 8
#: of a sampler; a larger generation was slower even on 1,024 ranks
MAX_MEMBERS = 128
CHAIN = "shared-sa"
_SWARM, _FRESH = "steady-pso", "fresh-ga"
_FRESH_ROUNDS, _CHOICE_ROUNDS = 50, 25
_GA_MEMBERS = 100
# Of `nsga2`. Few members advance sooner, but in a long search they lose parts of a broken front.
_MIN_MEMBERS, _FRONT_GENERATIONS = 16, 100
_CHAIN_ROUNDS, _NUMBER_ROUNDS = 200, 100
_OWN_MOVE_ROUNDS = 50  # at least; each may be a walk of many moves
_BATCHES = 20  # rounds of a sampler without a population
_CMA_ROUNDS, _ROUNDS = 50, 100  # times the root of the dimension
_CMA_GROWTH = 0.75  # exponent by which the evaluations of CMA-ES grow with its population
_CHAIN_GROWTH = 0.5  # and those of a chain among numbers
_RESERVE = 1.25  # for polishing, or the repeats of a noisy objective
_STEADY: dict[str, dict[str, Any]] = {
    **{name: {"name": "steady-cmaes"} for name in ("cmaes", "ipop-cmaes", "bipop-cmaes")},
    "sep-cmaes": {"name": "steady-cmaes", "separable": True},
    "box-cmaes": {"name": "steady-box-cmaes"},
    "eigen-pso": {"name": _SWARM},
    **{name: {"name": "steady-ga"} for name in ("ga", _FRESH, "nsga2")},
}


def has_asynchronous_form(name: str | list[str]) -> bool:
    """Return whether a sampler can take the place of a population algorithm."""
    return isinstance(name, str) and name in _STEADY


def asynchronous_form(name: str | list[str]) -> dict[str, Any]:
    """Return the settings of the sampler that takes the place of a population algorithm."""
    if not has_asynchronous_form(name):
        raise ConfigError(
            f"run.asynchronous needs an algorithm that can do without generations, got {name!r}; "
            f"remove it, or set algorithm.name to one of {listed_names([*_STEADY, *SAMPLERS])}"
        )
    return _STEADY[str(name)]


class Sizes(NamedTuple):
    """The rules for an algorithm in a space."""

    algorithm: AlgorithmConfig
    space: Space
    islands: int = 1

    @property
    def _names(self) -> Sequence[str]:
        name = self.algorithm.name
        return [name] if isinstance(name, str) else name

    @property
    def has_population(self) -> bool:
        """Whether there is anything to size."""
        return {"population" in options_of(name) for name in self._names} == {True}

    @property
    def _is_cma(self) -> bool:
        return all("cma" in name for name in self._names)

    @property
    def _is_number_chain(self) -> bool:
        has_move = (self.algorithm.model_extra or {}).get("move")
        return {*self._names} == {CHAIN} and has_numbers(self.space) and not has_move

    @property
    def rounds(self) -> int:
        """The rounds in which the algorithm converges on an easy problem."""
        if {*self._names} == {CHAIN}:
            return _NUMBER_ROUNDS if self._is_number_chain else _CHAIN_ROUNDS
        if {*self._names} == {_FRESH}:
            return _FRESH_ROUNDS
        if {"sa", "tempering"} & {*self._names}:  # a chain gains nothing from the others
            return moves_to_settle(self.space)
        return round((_CMA_ROUNDS if self._is_cma else _ROUNDS) * math.sqrt(self.space.dimension))

    def usual(self, evaluations: int | None) -> int:
        """Return the population that suits a budget, whatever `parallel` is."""
        given = self.algorithm.model_extra or {}
        if {*self._names} == {"sa"} and evaluations and "steps" not in given:
            fitted = fitted_options(
                {"population"}, given, self.space, Budget(evaluations), self.islands
            )
            return int(fitted["population"])
        if {*self._names} == {CHAIN} and given.get("move") and evaluations:
            return min(max(_OWN_TRIALS, evaluations // _OWN_MOVE_ROUNDS), _TRIALS)
        if self._is_number_chain:
            return default_trials(self.space, None)
        return max(_default_population(name, self.space) for name in self._names)

    def population(
        self, parallel: int, usual: int, evaluations: int | None, generations: int | None = None
    ) -> int:
        """Return the population of each island for `parallel` evaluations at a time."""
        share = max(1, parallel // self.islands)
        ways = self.islands
        if self.algorithm.name == _SWARM:
            wanted = share
        elif self.algorithm.is_sampler:
            ways = 2  # generations that are running
            wanted = min(share // 2, MAX_MEMBERS)
        elif {*self._names} in ({CHAIN}, {_FRESH}):  # the fewer points at once, the fewer wasted
            wanted, usual = share, min(usual, share)
        else:
            wanted = math.ceil(usual / share) * share
        if evaluations:
            # With a small budget, these two still occupy about as many ranks as `ga` would.
            if {*self._names} == {_FRESH}:
                usual = min(share, _GA_MEMBERS, max(4, evaluations // (4 * ways)))
            elif getattr(self.algorithm, "learn_choices", False):
                usual = max(usual, min(share, _GA_MEMBERS, evaluations // (_CHOICE_ROUNDS * ways)))
            rounds = min(self.rounds, generations or self.rounds)
            wanted = min(wanted, evaluations // (rounds * ways))
        return max(usual, wanted)

    def for_front(
        self, parallel: int, usual: int | None, evaluations: int | None
    ) -> dict[str, int]:
        """Return options of ``nsga2`` with fewer members, but a front of the usual length."""
        if not (np.isinf(self.space.levels) | np.isin(self.space.kinds, CHOICES)).all():
            return {}  # among integers, few members would mostly breed known points
        length = self.population(parallel, usual or _GA_MEMBERS, evaluations)
        share, budget = max(1, parallel // self.islands), PER_VARIABLE * self.space.dimension
        least = max(_MIN_MEMBERS, (evaluations or budget) // (_FRONT_GENERATIONS * self.islands))
        members = math.ceil(least / share) * share
        return {"population": members, "front_size": length} if members < length else {}

    def budget(self, parallel: int, population: int | None) -> int:
        """Return the default budget, in which a population gets as far as the usual one."""
        default = PER_VARIABLE * self.space.dimension
        if not isinstance(population, int):
            return max(default, _BATCHES * parallel)
        points = population * self.islands
        if self.algorithm.is_sampler:
            points = self.at_once(parallel, population, None)
        exponent = _CMA_GROWTH if self._is_cma else _CHAIN_GROWTH if self._is_number_chain else 1
        growth = max(1, points / self.usual(default)) ** exponent
        return round(max(default * growth, self.enough(min(points, parallel))))

    def enough(self, parallel: int) -> int:
        """Return a budget that allows this number of evaluations at a time."""
        return math.ceil(_RESERVE * self.rounds * parallel)

    def at_once(self, parallel: int, population: int, evaluations: int | None) -> int:
        """Return how many evaluations a sampler with a population runs at a time."""
        if population < MAX_MEMBERS:
            parallel = min(parallel, MAX_LAG * population)
        if evaluations:
            parallel = min(parallel, max(2 * population, evaluations // self.rounds))
        return parallel


def _default_population(name: str, space: Space) -> int:
    if name == CHAIN:  # in most spaces it cannot be made without the user's move
        return _TRIALS
    default = parameters_of(ALGORITHMS.get(name) or SAMPLERS[name])["population"].default
    if isinstance(default, int):
        return default
    if name in ALGORITHMS:
        return make(name, space).population_size
    options = {"separable": True} if name == "steady-cmaes" else {}  # without a full matrix
    return getattr(make_sampler(name, space, **options), "population", None) or 1
