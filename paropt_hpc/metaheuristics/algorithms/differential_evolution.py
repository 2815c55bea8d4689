"""Differential evolution: each member competes with a trial made from differences of others.

R. Storn and K. Price, "Differential evolution: a simple and efficient heuristic for global
optimization over continuous spaces", Journal of Global Optimization 11, 1997.
"""

from typing import ClassVar

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.metaheuristics.algorithms import algorithm
from paropt_hpc.metaheuristics.algorithms.constraints import Constraints
from paropt_hpc.metaheuristics.space import Rows, Space

MUTATIONS = ("rand/1", "best/1", "current-to-best/1")


@algorithm.register("de")
class DifferentialEvolution(algorithm.PopulationAlgorithm):
    """DE with binomial crossover and self-adapting F and CR.

    Each member has its own F and CR. A trial draws a new one of each with probability 0.1; they are
    kept if the trial wins: jDE, J. Brest et al., "Self-adapting control parameters in differential
    evolution: a comparative study on numerical benchmark problems", IEEE Transactions on
    Evolutionary Computation 10, 2006.

    For separable functions and small budgets, try a `population` of 20 to 40 and a `crossover` of 0
    to 0.2. The mutation ``best/1`` converges faster, but explores less.

    Parameters
    ----------
    space, seed, population, constraints
        See `PopulationAlgorithm`; at least 4 members.
    mutation : str
        ``rand/1``; or ``best/1`` or ``current-to-best/1``, which move toward the best member.
    weight : float, optional
        F, the weight of a difference, in (0, 2]; default: it adapts.
    crossover : float, optional
        CR, the probability that a column comes from the mutant, in [0, 1]; default: it adapts.

    Notes
    -----
    A value outside the bounds is replaced by the midpoint of the member's value and the bound
    (J. Zhang and A. C. Sanderson, "JADE: adaptive differential evolution with optional external
    archive", IEEE Transactions on Evolutionary Computation 13, 2009).
    """

    _state: ClassVar[dict[str, str]] = {
        **algorithm.PopulationAlgorithm._state,
        "control": "_control",
    }
    _min_population = 4
    _has_kernel = True

    @whole_numbers
    def __init__(
        self,
        space: Space,
        *,
        seed: int = 0,
        population: int = 100,
        mutation: str = "rand/1",
        weight: float | None = None,
        crossover: float | None = None,
        constraints: Constraints | None = None,
    ) -> None:
        super().__init__(space, seed=seed, population=population, constraints=constraints)
        algorithm.one_of("mutation", mutation, MUTATIONS)
        if weight is not None and not 0 < weight <= 2:
            raise ConfigError(f"weight must be in (0, 2], got {weight}")
        if crossover is not None and not 0 <= crossover <= 1:
            raise ConfigError(f"crossover must be in [0, 1], got {crossover}")
        self._mutation = MUTATIONS.index(mutation)
        self._given = weight, crossover
        self._control = self._first_control()  # F and CR of the members
        self._drawn = self._control.copy()  # F and CR of their trials
        self._trial = np.empty_like(self._x)
        self._archive = np.empty((0, space.dimension))
        self._streams = self._key()

    def _first_control(self) -> Rows:
        weight, crossover = self._given
        first = [[0.5 if weight is None else weight], [0.9 if crossover is None else crossover]]
        return np.full((2, self._size), first, np.float64)

    @property
    def _chances(self) -> tuple[float, ...]:
        """The probabilities that a trial draws a new F and a new CR."""
        return tuple(0.1 if given is None else 0.0 for given in self._given)

    def _draw_control(self, key: int) -> None:
        implementation().de_control(key, self._chances, self._control, self._drawn)

    def _ask(self) -> Rows:
        if self.generation == 0:
            return self._x
        kernel = implementation()
        guides = np.array([self._keys().argmin()], np.uint32)
        key = kernel.generation_key(self._streams, self.generation)
        self._draw_control(key)
        kernel.de_trials(
            self.space.lower,
            self.space.upper,
            self._mutation,
            self._archive,
            guides,
            *self._drawn,
            key,
            self._x,
            self._trial,
        )
        return self._trial

    def _tell(self, x: Rows, f: Rows, violation: Rows | None) -> None:
        survived = self.constraints.key(f, violation) <= self._keys()
        np.copyto(self._control, self._drawn, where=survived)
        self._select(x, f, violation)

    def _run_kernel(self, objective: int, generations: int, best: tuple[Rows, Rows, float]) -> int:
        return implementation().de_run(
            self.space.lower,
            self.space.upper,
            self._mutation,
            self._control,
            self._drawn,
            self._chances,
            objective,
            self._streams,
            self.generation,
            generations,
            self._x,
            self._f,
            self._trial,
            np.empty(self._size),
            best,
        )


@algorithm.register("jde")
class SelfAdaptiveDE(DifferentialEvolution):
    """jDE: the method of ``de`` at its defaults, with F and CR drawn by NumPy.

    Parameters
    ----------
    space, seed, population, constraints
        See `PopulationAlgorithm`; at least 4 members.
    """

    _has_kernel = False  # native generations would draw other numbers

    @whole_numbers
    def __init__(
        self,
        space: Space,
        *,
        seed: int = 0,
        population: int = 100,
        constraints: Constraints | None = None,
    ) -> None:
        super().__init__(space, seed=seed, population=population, constraints=constraints)

    def _draw_control(self, key: int) -> None:
        u = self._rng("parameters").random((4, self._size))
        self._drawn = np.where(u[1::2] < 0.1, [0.1 + 0.9 * u[0], u[2]], self._control)
