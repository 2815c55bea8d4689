"""A genetic algorithm without generations: no rank waits for the slowest evaluation.

Each evaluated point replaces the worst member of the population if it is better. Parents are
selected when a rank becomes free. Several objectives are ranked as in NSGA-II: J. J. Durillo et
al., "A study of master-slave approaches to parallelize NSGA-II", IPDPS 2008. Within a front of two
objectives the hypervolume replaces the crowding distance: N. Beume, B. Naujoks and M. Emmerich,
"SMS-EMOA: Multiobjective selection based on dominated hypervolume", EJOR 181, 2007.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.rng import philox, shared_philox
from paropt_hpc.metaheuristics.algorithms.genetic import Genetic
from paropt_hpc.metaheuristics.algorithms.nsga2 import best_first, non_dominated_ranks
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.samplers import sampler
from paropt_hpc.metaheuristics.space import Rows

_ATTEMPTS = 10  # to create a child that is not yet a member
# Stronger selection than in `ga`, and children farther from their parents. With the settings of
# `ga`, and 32 evaluations running, the search finds no more than NSGA-II with as many evaluations.
_TOURNAMENT = 4
_CROSSOVER_INDEX = 5.0


@sampler.register_sampler("steady-ga")
@whole_numbers
@dataclass(kw_only=True, eq=False)
class SteadyState(sampler.Sampler):
    """A steady-state genetic algorithm, for any space and one or several objectives.

    Parameters
    ----------
    space, seed, outputs, constrained
        See `Sampler`.
    population : int
        Number of members; until it is reached, points are drawn at random.
    crossover_rate : float
        Probability that a pair of parents is crossed.
    mutation_rate : float, optional
        Probability that a column mutates; default: 1 / dimension.
    """

    follows_start = True
    max_batch = sampler.MAX_BATCH
    population: int = 32
    crossover_rate: float = 0.9
    mutation_rate: float | None = None

    def __post_init__(self) -> None:
        self._check_population(self.population, 4)
        self._operators = Genetic(
            self.space, seed=self.seed, population=2, crossover_rate=self.crossover_rate,
            crossover_index=_CROSSOVER_INDEX, mutation_rate=self.mutation_rate,
        )  # fmt: skip
        self._x = np.empty((0, self.space.dimension))
        self._f = np.empty((0, self.outputs + self.constrained))  # rows as in `_x`, best first
        self._key = int(philox(self.seed, "steady-ga").integers(2**64, dtype=np.uint64))

    def suggest(self, number: int) -> Rows:
        """Return a child of two parents, each selected by a tournament."""
        return np.array(SteadyState.suggest_batch(self, [number])[0][0])

    def suggest_batch(self, numbers: Sequence[int]) -> tuple[Rows, Rows]:
        """Return children of the present members."""
        rng = shared_philox(self.seed, "trial", numbers[0])
        rows = self._children(len(numbers), rng, _ATTEMPTS * numbers[0])
        return rows, self.space.snapped(rows)

    def _draw(self, number: int, rng: np.random.Generator) -> Rows:
        return np.array(self._children(1, rng, int(rng.integers(2**62)))[0])

    def _children(self, count: int, rng: np.random.Generator, stream: int) -> Rows:
        if len(self._x) < self.population:  # too few parents yet
            return self.space.sample(count, rng)
        rivals = rng.integers(len(self._x), size=(count, 2, _TOURNAMENT))
        parents = rivals.min(axis=2).astype(np.uint32)
        children, left = np.empty((count, self.space.dimension)), np.arange(count)
        members = {*sampler.as_bytes(self._x)}
        for attempt in range(_ATTEMPTS):
            key = implementation().generation_key(self._key, stream + attempt)
            pairs = np.empty((2 * len(left), self.space.dimension))
            self._operators.breed(self._x, parents[left].ravel(), key, pairs)
            children[left] = bred = self.space.snapped(pairs[::2])
            if not len(left := left[[*map(members.__contains__, sampler.as_bytes(bred))]]):
                break
        return children

    def tell(self, record: Record) -> None:
        """Add the point, and remove the worst member."""
        SteadyState.tell_batch(self, [record])

    def tell_batch(self, records: Sequence[Record]) -> None:
        """Add the points, and remove as many of the worst members."""
        done = [one for one in records if one.values and math.inf not in one.values]
        # With several objectives, the removal of a member changes the worth of its neighbors.
        for part in ([one] for one in done) if self.outputs > 1 else filter(None, [done]):
            x = np.concatenate([self._x, [one.row for one in part]])
            f = np.concatenate([self._f, [one.values for one in part]])
            order = _order(f[:, : self.outputs], f[:, -1] if self.constrained else None)
            self._x, self._f = x[order[: self.population]], f[order[: self.population]]


def _order(f: Rows, violation: Rows | None) -> NDArray[np.intp]:
    """Return the members from the best to the worst."""
    if f.shape[1] == 1:
        return np.lexsort((f[:, 0], np.zeros(len(f)) if violation is None else violation))
    if f.shape[1] > 2:
        return best_first(f, violation)
    rank = non_dominated_ranks(f, violation)
    return np.lexsort((-_own_areas(f, rank), rank))


def _own_areas(f: Rows, rank: NDArray[np.intp]) -> Rows:
    """Return the area that only this point of its front dominates; infinite at both ends."""
    order = np.lexsort((f[:, 1], f[:, 0], rank))
    first, second = f[order].T
    areas = np.full(len(f), np.inf)
    inner = np.flatnonzero(rank[order[2:]] == rank[order[:-2]]) + 1
    with np.errstate(invalid="ignore", over="ignore"):
        width, height = first[inner + 1] - first[inner], second[inner - 1] - second[inner]
        areas[order[inner]] = width * height
    return areas
