"""Ant colony: ants build tours along pheromone trails, and good tours strengthen the trails.

T. Stuetzle and H. H. Hoos, "MAX-MIN ant system", Future Generation Computer Systems 16, 2000.
"""

import math
from collections.abc import Callable
from functools import cached_property
from typing import ClassVar

import numpy as np
from numpy.typing import ArrayLike

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.metaheuristics.algorithms.algorithm import Algorithm, Array, Rows, numbers, register
from paropt_hpc.metaheuristics.algorithms.constraints import Constraints, worth_migrating
from paropt_hpc.metaheuristics.objectives.evaluation import read_only
from paropt_hpc.metaheuristics.space import Space
from paropt_hpc.runs.memory_check import check_memory

_BEST_EVERY = 5  # generations between updates by the best tour so far, not the generation's best
_P_BEST = 0.05  # probability that an ant of a converged colony builds the best tour
_STREAM_STRIDE = 0x9E3779B97F4A7C15  # between the keys of two ants; see csrc/search/random.hpp
_MIN_DIVIDED = 50_000  # looks at a neighbor in a generation; fewer take less than a collective

_Divide = Callable[[Callable[[int, int], Array], int], Array]


@register("mmas")
class AntColony(Algorithm):
    """The MAX-MIN ant system for a single permutation, e.g. a tour of cities.

    There is a trail for each pair of cities. An ant deposits 1 on each edge of its closed tour,
    whatever the value, so that values may have any sign and scale. With asymmetric distances it
    does so only in the direction of travel. The ranks of a search divide the ants.

    Parameters
    ----------
    space, seed, constraints
        See `Algorithm`; a space of one `Permutation`.
    population : int
        Ants per generation.
    distances : array_like, shape (n, n), optional
        Between the cities: ants prefer near ones. Default: they follow the trails alone,
        which finds far worse tours.
    local_search : bool, optional
        Improve each tour by native Lin-Kernighan moves before `ask` returns it. Needs symmetric
        distances; default: True with them. The objective must then be the tour length.
    kicks : int, optional
        Perturbations per tour in the local search; default: half the number of cities.
    alpha, beta : float
        Exponents of the trail and of 1 / distance in an ant's choice.
    evaporation : float
        1 - rho, the share of a trail that evaporates per generation, in (0, 1); default: 0.2 with
        local search and 0.02 without.
    neighbours : int
        Number of nearest cities that an ant considers first; without distances it considers all.
    """

    _state: ClassVar[dict[str, str]] = {"pheromones": "_trail", "population": "_x", "values": "_f"}
    _all_near = False  # whether no city is nearer than another
    _divide: _Divide | None = None  # see `_paropt_ask_together`
    _paropt_ends_on_repeats = True  # a known tour takes as long to build as a new one

    @whole_numbers
    def __init__(
        self,
        space: Space,
        *,
        seed: int = 0,
        population: int = 25,
        distances: ArrayLike | None = None,
        local_search: bool | None = None,
        kicks: int | None = None,
        alpha: float = 1.0,
        beta: float = 2.0,
        evaporation: float | None = None,
        neighbours: int = 20,
        constraints: Constraints | None = None,
    ) -> None:
        super().__init__(space, seed=seed, constraints=constraints)
        if not space.is_only("permutation") or len(space.variables) != 1:
            raise ConfigError("'mmas' needs a space of one Permutation; use 'ga' for others")
        if population < 1 or neighbours < 1:
            raise ConfigError(
                f"population and neighbours must be at least 1, got {population}, {neighbours}"
            )
        n = space.dimension
        self.nbytes = 6 * 8 * n * n  # distances, trails, visibility and their products
        check_memory(self.nbytes, f"algorithm.name = 'mmas' with {n} cities", "use 'ga' or 'sa'")
        self._check_population(population, 1)
        self._distances = _checked_distances(distances, n)
        symmetric = distances is not None and self._is_symmetric
        if local_search and not symmetric:
            raise ConfigError("local_search needs symmetric distances; leave it out")
        self._local_search = symmetric if local_search is None else local_search
        self._kicks = n // 2 if kicks is None else kicks
        if self._kicks < 0 or not (math.isfinite(alpha) and math.isfinite(beta)):
            raise ConfigError(
                f"kicks must be at least 0, alpha and beta finite, got {kicks}, {alpha} and {beta}"
            )
        self._ants = population
        default = 0.2 if self._local_search else 0.02
        self._evaporation = default if evaporation is None else evaporation
        if not 0 < self._evaporation < 1:
            raise ConfigError(f"evaporation must be in (0, 1), got {evaporation}")
        self._alpha, self._all_near = alpha, distances is None
        self._near, self._visibility = _surroundings(self._distances, neighbours, beta)
        self._max_trail = 1 / self._evaporation
        root = _P_BEST ** (1 / n)
        average = max(n / 2 - 1, 1)
        self._min_trail = min(self._max_trail, self._max_trail * (1 - root) / (average * root))
        self._trail = np.full((n, n), self._max_trail)
        self._x: Rows = np.empty((0, n))
        self._f: Rows = np.empty(0)
        self._streams = self._key()

    @property
    def population_size(self) -> int:
        """Return the number of ants."""
        return self._ants

    @cached_property
    def _is_symmetric(self) -> bool:
        return bool((self._distances == self._distances.T).all())

    @cached_property
    def _all_cities(self) -> Array:
        return _surroundings(self._distances, self.space.dimension, 1.0)[0]

    @property
    def _candidates(self) -> Array:
        return self._all_cities if self._all_near else self._near

    def _ask(self) -> Rows:
        is_costly = self._local_search or self._ants * self._candidates.size >= _MIN_DIVIDED
        if self._divide is None or not is_costly:
            return self._tours(0, self._ants).astype(np.float64)
        return self._divide(self._tours, self._ants).astype(np.float64)

    def _tours(self, begin: int, end: int) -> Array:
        """Return the tours of a range of ants; each has its own random stream."""
        tours = np.empty((end - begin, self.space.dimension), np.uint32)
        if begin == end:
            return tours
        kernel = implementation()
        key = kernel.generation_key(self._streams, self.generation)
        key = (int(key) + int(begin) * _STREAM_STRIDE) % 2**64
        trail = self._trail if self._alpha == 1 else self._trail**self._alpha
        kernel.ant_tours(trail * self._visibility, self._candidates, key, tours)
        if self._local_search:
            near = np.ascontiguousarray(self._near[:, :10])
            kernel.improve_tours(self._distances, near, self._kicks, key, tours)
        return tours

    def _tell(self, x: Rows, f: Rows, violation: Rows | None) -> None:
        self.constraints.adapt(f, violation)
        keys = self.constraints.key(f, violation)
        self._x, self._f = x.copy(), worth_migrating(f, violation)
        if not np.isfinite(keys).any():
            return
        leader = x[int(keys.argmin())]
        if self.generation % _BEST_EVERY == 0 and self.best_x is not None:
            leader = self.best_x
        (variable,) = self.space.variables.values()  # named or not
        tour = variable.decode(leader[None])[0]
        self._trail *= 1 - self._evaporation
        after = np.roll(tour, -1)
        self._trail[tour, after] += 1
        if self._is_symmetric:
            self._trail[after, tour] += 1
        np.clip(self._trail, self._min_trail, self._max_trail, out=self._trail)

    def population(self) -> tuple[Rows, Rows]:
        """Return read-only views of the last evaluated tours and their values."""
        if len(self._x):
            return read_only(self._x), read_only(self._f)
        return read_only(self.ask()), np.full(self._ants, math.inf)

    def inject(self, x: Rows, f: ArrayLike, where: ArrayLike | None = None) -> None:
        """Add immigrants: of these, only a new best tour strengthens the trails."""
        x, values, _ = self._checked(x, f, None)
        self._note_best(x, np.where(np.isfinite(values), values, math.inf), None)

    def _check_state(self, name: str, value: Array) -> None:
        if name == "pheromones" and value.shape != self._trail.shape:
            super()._check_state(name, value)


def _surroundings(distances: Rows, neighbours: int, beta: float) -> tuple[Array, Rows]:
    """Return the nearest cities of each city, and the visibility of all."""
    n = len(distances)
    away = distances + np.where(np.eye(n, dtype=bool), np.inf, 0)
    near = np.argsort(away, axis=1, kind="stable")[:, : min(neighbours, n - 1)]
    shortest = distances[distances > 0].min(initial=1.0)
    return np.ascontiguousarray(near, np.uint32), np.maximum(away, shortest * 1e-3) ** -beta


def _checked_distances(distances: ArrayLike | None, n: int) -> Rows:
    if distances is None:
        return np.ones((n, n))
    checked = np.ascontiguousarray(numbers("distances", distances))
    if checked.shape != (n, n) or not (checked >= 0).all():
        raise ConfigError(f"distances must be finite, at least 0, and of shape ({n}, {n})")
    # The local search takes gains below 1e-9 for rounding errors. That holds for distances up to
    # 2^17, to which a power of two scales them without rounding.
    return np.ldexp(checked, 17 - math.frexp(checked.max())[1])
