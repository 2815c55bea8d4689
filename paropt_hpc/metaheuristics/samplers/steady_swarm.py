"""A particle swarm in which no particle waits for another.

B.-I. Koh, A. D. George, R. T. Haftka and B. J. Fregly, "Parallel asynchronous particle swarm
optimization", International Journal for Numerical Methods in Engineering 67, 2006.
"""

import math
from collections import deque
from dataclasses import dataclass
from typing import Any

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.rng import shared_philox
from paropt_hpc.metaheuristics.algorithms.eigen_swarm import EigenSwarm
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.samplers.sampler import Sampler, register_sampler
from paropt_hpc.metaheuristics.space import Rows, Space


class _Particles(EigenSwarm):
    """A swarm whose particles move one at a time."""

    def __init__(self, space: Space, **options: Any) -> None:
        super().__init__(space, **options)
        self._violation = np.zeros(self._size)
        self._order = self._ranking()
        self._successes: list[bool] = []  # of this generation's particles that have had a value
        self.has_started = np.zeros(self._size, bool)

    @property
    def run(self) -> int:
        """How many restarts there have been."""
        return self._run

    def flight(self, particle: int, rng: np.random.Generator) -> tuple[Rows, Rows]:
        """Return the next position and velocity of a particle, which does not move yet."""
        if not self.has_started[particle]:
            return self._place[particle].copy(), self._velocity[particle].copy()
        place, velocity = self._moved_particles(np.array([particle]), self._order, rng)
        return place[0], velocity[0]

    def arrive(self, particle: int, place: Rows, velocity: Rows, values: list[float]) -> None:
        """Move a particle to a point with a value and a violation."""
        assert self._violation is not None
        self._place[particle], self._velocity[particle] = place, velocity
        best = self._violation[particle], self._f[particle]
        is_good = values[0] < math.inf and (best[1] == math.inf or (values[1], values[0]) <= best)
        if best[1] < math.inf:
            self._successes.append(is_good)
        if is_good:
            self._x[particle], (self._f[particle], self._violation[particle]) = place, values
            self._order = self._ranking()
        self.evaluations += 1
        if self.evaluations % self._size:
            return
        self.generation += 1
        if self._successes:
            self._adapt(sum(self._successes) / len(self._successes))
            self._successes = []
        if self._has_converged(self._order):
            self._restart()
            self._order, self.has_started[:] = self._ranking(), False
        else:
            self._learn_axes(self._order)


@register_sampler("steady-pso")
@whole_numbers
@dataclass(kw_only=True, eq=False)
class SteadySwarm(Sampler):
    """The asynchronous form of `EigenSwarm`: a particle moves as soon as its value returns.

    Parameters
    ----------
    space, seed, outputs, constrained
        See `Sampler`; for one objective. All variables are treated as numbers.
    population : int
        Number of particles, best that of the evaluations that run at a time. With fewer, a
        particle tries several moves at once.
    """

    follows_start = True
    max_batch = 16
    population: int = 30

    def __post_init__(self) -> None:
        if self.outputs > 1:
            raise ConfigError("'steady-pso' is for one objective; use 'steady-ga'")
        self._check_population(self.population, 4)
        self._swarm = _Particles(self.space, seed=self.seed, population=self.population)
        self._free = deque(range(self.population))
        self._running: dict[int, tuple[int, Rows, Rows, int, bool]] = {}

    def suggest(self, number: int) -> Rows:
        """Move the particle that has waited longest."""
        is_free = bool(self._free)
        particle = self._free.popleft() if is_free else number % self.population
        place, velocity = self._swarm.flight(particle, shared_philox(self.seed, "trial", number))
        self._swarm.has_started[particle] = True
        self._running[number] = particle, place, velocity, self._swarm.run, is_free
        return place.copy()

    def _draw(self, number: int, rng: np.random.Generator) -> Rows:
        particle = self._running[number][0] if number in self._running else 0
        return self._swarm.flight(particle, rng)[0]

    def tell(self, record: Record) -> None:
        """Learn from an evaluation, also from one of an earlier run."""
        if record.number not in self._running:
            self.suggest(record.number)
        particle, place, velocity, run, was_free = self._running.pop(record.number)
        if was_free:
            self._free.append(particle)
        if run != self._swarm.run:  # it would undo the restart
            return
        # A particle keeps its place between two integers, unless another point was evaluated.
        if self.space.is_plain or not self._is_same(self.space.snapped(place), record.row):
            place = record.row
        self._swarm.arrive(particle, place, velocity, [*(record.values or [math.inf]), 0.0][:2])
