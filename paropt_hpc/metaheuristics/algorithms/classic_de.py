"""Differential evolution with the strategies and settings of SciPy, updated once a generation.

R. Storn and K. Price, "Differential evolution: a simple and efficient heuristic for global
optimization over continuous spaces", Journal of Global Optimization 11, 1997.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError, install_hint
from paropt_hpc.metaheuristics.algorithms import algorithm
from paropt_hpc.metaheuristics.algorithms.constraints import Constraints
from paropt_hpc.metaheuristics.space import Rows, Space
from paropt_hpc.metaheuristics.variables import Permutation

# The mutants of the members x, from the best one, five different others r and the weight f.
_MUTANTS: dict[str, Callable[[Rows, Rows, Rows, float], Rows]] = {
    "best1": lambda x, best, r, f: best + f * (r[0] - r[1]),
    "best2": lambda x, best, r, f: best + f * (r[0] + r[1] - r[2] - r[3]),
    "rand1": lambda x, best, r, f: r[0] + f * (r[1] - r[2]),
    "rand2": lambda x, best, r, f: r[0] + f * (r[1] + r[2] - r[3] - r[4]),
    "randtobest1": lambda x, best, r, f: r[0] + f * (best - r[0] + r[1] - r[2]),
    "currenttobest1": lambda x, best, r, f: x + f * (best - x + r[0] - r[1]),
}
_STRATEGIES = [mutant + crossover for mutant in _MUTANTS for crossover in ("bin", "exp")]
_INITS = ("latinhypercube", "sobol", "halton", "random")
_MEMBERS = 15  # for each variable


@algorithm.register("classic-de")
class ClassicDE(algorithm.PopulationAlgorithm):
    """DE as in `scipy.optimize.differential_evolution` with ``updating="deferred"``.

    Parameters
    ----------
    space, seed, constraints
        See `PopulationAlgorithm`.
    population : int, optional
        At least 5 members; default: 15 for each variable.
    strategy : str or callable
        One of SciPy's, such as ``rand1exp``; or ``strategy(candidate, population, rng)``, which
        returns the trial vector of a member. The best member is the first one.
    mutation : float or pair of float
        F, the weight of a difference, in [0, 2); or a range from which each generation draws it.
    recombination : float
        CR, the probability that a column comes from the mutant.
    init : str or array_like, shape (population, n)
        ``latinhypercube``, ``sobol``, ``halton`` or ``random``; or the first members, as
        `Space.vectors` returns them, which are clipped to the bounds. Of the numbers of a
        permutation, only the order counts.
    """

    _min_population = 5

    @whole_numbers
    def __init__(
        self,
        space: Space,
        *,
        seed: int = 0,
        population: int | None = None,
        strategy: str | Callable[..., Any] = "best1bin",
        mutation: ArrayLike = (0.5, 1.0),
        recombination: float = 0.7,
        init: ArrayLike = "latinhypercube",
        constraints: Constraints | None = None,
    ) -> None:
        if not callable(strategy):
            algorithm.one_of("strategy", strategy, _STRATEGIES)
        weights = algorithm.numbers("mutation", mutation).ravel()
        if len(weights) not in (1, 2) or weights.min() < 0 or weights.max() >= 2:
            raise ConfigError(f"mutation must be one or two numbers in [0, 2), got {mutation!r}")
        if not 0 <= recombination <= 1:
            raise ConfigError(f"recombination must be in [0, 1], got {recombination}")
        given = (
            None if isinstance(init, str) else _rows(space, algorithm.numbers("init", init), "init")
        )
        size = _MEMBERS * space.dimension if population is None else population
        size = size if given is None else len(given)
        super().__init__(space, seed=seed, population=size, constraints=constraints)
        self._strategy, self._rate = strategy, recombination
        self._weights = weights.min(), weights.max()
        self._x = np.ascontiguousarray(self._first_members(str(init)) if given is None else given)

    def _first_members(self, init: str) -> Rows:
        if init not in _INITS:
            raise ConfigError(f"init must be one of {', '.join(_INITS)} or an array, got {init!r}")
        rng, (size, n) = self._rng("init"), self._x.shape
        if init == "random":
            return self._x
        if init == "latinhypercube":
            unit = (rng.random((size, n)).argsort(axis=0) + rng.random((size, n))) / size
        else:
            try:
                from scipy.stats import qmc
            except ImportError:
                raise ConfigError(f"init = {init!r} needs {install_hint('scipy')}") from None
            kind = qmc.Sobol if init == "sobol" else qmc.Halton
            # Sobol's points come in powers of two.
            unit = kind(n, seed=int(rng.integers(1 << 62))).random(1 << size.bit_length())[:size]
        return self._within_bounds(unit)

    def _within_bounds(self, unit: Rows) -> Rows:
        return self.space.clip(self.space.lower + unit * (self.space.upper - self.space.lower))

    def _ask(self) -> Rows:
        if self.generation == 0:
            return self._x
        rng, x, best = self._rng("trials"), self._x, int(self._keys().argmin())
        if callable(self._strategy):
            trials = self._custom_trials(self._strategy, best, rng)
        else:
            others = x[_others(self._size, rng)]
            mutants = _MUTANTS[self._strategy[:-3]](x, x[best], others, rng.uniform(*self._weights))
            trials = np.where(self._crossed(rng), mutants, x)
        inside = (self.space.lower <= trials) & (trials <= self.space.upper)
        return np.where(inside, trials, self._within_bounds(rng.random(x.shape)))

    def _crossed(self, rng: np.random.Generator) -> algorithm.Array:
        """Return which columns come from the mutants: at least one of each."""
        size, n = self._x.shape
        taken = rng.random((size, n)) < self._rate
        taken[:, 0] = True
        if str(self._strategy).endswith("exp"):  # a run of neighbours
            taken = np.logical_and.accumulate(taken, axis=1)
        turned = (np.arange(n) - rng.integers(n, size=(size, 1))) % n
        return np.take_along_axis(taken, turned, axis=1)

    def _custom_trials(
        self, strategy: Callable[..., Any], best: int, rng: np.random.Generator
    ) -> Rows:
        order = np.arange(self._size)
        order[[0, best]] = best, 0  # its own inverse
        members = self.space.vectors(self._x[order])
        trials = [strategy(int(place), members.copy(), rng=rng) for place in order]
        return _rows(self.space, np.array(trials, np.float64), "the trials of strategy")

    def _tell(self, x: Rows, f: Rows, violation: Rows | None) -> None:
        self._select(x, f, violation)


def _others(size: int, rng: np.random.Generator) -> algorithm.Array:
    """Return five different other members for each member, shape (5, size); of five, all."""
    steps = np.zeros((1, size), np.intp)
    for drawn in range(1, min(6, size)):
        step = rng.integers(size - drawn, size=size)
        for earlier in np.sort(steps, axis=0):
            step += step >= earlier
        steps = np.vstack([steps, step])
    return (np.arange(size) + np.roll(steps, -1, axis=0)[:5]) % size


def _rows(space: Space, vectors: Rows, what: str) -> Rows:
    """Return the rows of vectors that include the fixed variables."""
    lower, upper = space.vectors(np.array([space.lower, space.upper]))
    if vectors.ndim != 2 or vectors.shape[1] != len(lower):
        raise ConfigError(f"{what} must have shape (members, {len(lower)}), got {vectors.shape}")
    is_searched = np.insert(np.ones(space.dimension, bool), space.fixed_numbers[0], False)
    clipped = np.clip(vectors, lower, upper)[:, is_searched]
    for name, variable in space.variables.items():
        if isinstance(variable, Permutation):  # only its order counts, which clipping would lose
            columns = space.columns[name]
            clipped[:, columns] = variable.decode(vectors[:, is_searched][:, columns])
    return space.rows_of(clipped)
