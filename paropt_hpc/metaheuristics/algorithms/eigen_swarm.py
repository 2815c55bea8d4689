"""A particle swarm that learns its axes, and restarts.

The usual swarm scales its pulls by a random factor for each variable, so it follows only valleys
along the axes. This one mostly draws those factors along the principal axes of its good points. The
difference of two best positions is added to each velocity (S. Das, A. Konar and U. K. Chakraborty,
"Improving particle swarm optimization with differentially perturbed velocity", GECCO 2005).

A *crowded* swarm, with at least two particles per variable, is pulled to the center of its best
particles, which averages out their errors. That alone would soon collapse it, so the weight of the
difference follows the share of successful moves, like the step size of an evolution strategy. In a
*sparse* swarm each particle follows one of the best, and holds on to its own best position longer.
"""

import math
from typing import ClassVar

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.metaheuristics.algorithms.algorithm import Array, Rows, blocks, register
from paropt_hpc.metaheuristics.algorithms.constraints import Constraints
from paropt_hpc.metaheuristics.algorithms.particle_swarm import _Swarm
from paropt_hpc.metaheuristics.space import Space

_INERTIA, _SOCIAL = 0.2, 1.6
_CROWDED, _SPARSE = (0.8, 0.6), (1.6, 0.2)  # pull to the own best position; weight of a difference
_DIFFERENCE_LIMITS = 0.1, 1.5
_GUIDES, _CLOSE = 1.1, 2.8  # best particles that guide, and that differ: times the root of all
_TURNED = 0.8  # share of the moves that use the learned axes
_MEMORY = 0.95  # of the covariance matrix, per generation
_MAX_AXES = 200  # variables; beyond, the eigenvectors cost much and are mostly noise
_AGREEMENT = 1e-12  # relative difference of the better half's values at a restart
_GATHERED = 0.25  # of the range; a swarm that is wider in every variable has only met a plateau


@register("eigen-pso")
class EigenSwarm(_Swarm):
    """A particle swarm that learns the directions of valleys, and restarts when it has converged.

    It has nothing to tune but its size. Above 200 variables it keeps to their own axes.

    Parameters
    ----------
    space, seed, constraints
        See `PopulationAlgorithm`.
    population : int
        Number of particles; at least 4.
    """

    _state: ClassVar[dict[str, str]] = {
        **_Swarm._state,
        "covariance": "_c",
        "difference": "_difference",
        "run": "_run",
    }
    _min_population = 4

    @whole_numbers
    def __init__(
        self,
        space: Space,
        *,
        seed: int = 0,
        population: int = 30,
        constraints: Constraints | None = None,
    ) -> None:
        self._is_crowded = population >= 2 * space.dimension
        self._own, self._first_difference = _CROWDED if self._is_crowded else _SPARSE
        coefficients = _INERTIA, self._own, _SOCIAL
        super().__init__(space, seed, population, "global", coefficients, constraints)
        n, size = space.dimension, self._size
        self._range = space.upper - space.lower
        self._c = np.zeros((n, n) if n <= _MAX_AXES else (0, 0))  # in the unit cube
        self._run, self._difference = 0, self._first_difference
        self._guides = round(_GUIDES * size**0.5)
        self._close = min(size, round(_CLOSE * size**0.5)) if self._is_crowded else size
        # In a large swarm most particles lag behind, and improve merely by catching up.
        self._success = min(max(0.3 + 0.12 * math.log2(size / 30), 0.2), 0.6)
        self._loaded()

    def _loaded(self) -> None:
        self._axes = np.linalg.eigh(self._c)[1] if self._c.any() else None

    def _tell(self, x: Rows, f: Rows, violation: Rows | None) -> None:
        keys = self._keys()
        if (has_value := keys < math.inf).any():
            self._adapt(float((self.constraints.key(f, violation) <= keys)[has_value].mean()))
        super()._tell(x, f, violation)

    def _adapt(self, successes: float) -> None:
        """Spread the particles if more than the intended share has reached its best value."""
        if self._is_crowded:
            low, high = _DIFFERENCE_LIMITS
            weight = self._difference * math.exp((successes - self._success) / 2)
            self._difference = min(max(weight, low), high)

    def _move(self) -> None:
        order, rng = self._ranking(), self._rng()
        self._paropt_judged = None
        if self._has_converged(order):
            good = order[: self._size // 2]
            width = (np.ptp(self.space.snapped(self._x[good]), axis=0) / self._range).min()
            if width < _GATHERED and self._velocity.any() and not self.best_violation:
                self._paropt_judged = self._f[good]
            self._restart()
            return
        self._learn_axes(order)
        for some in blocks(np.arange(self._size)):
            self._place[some], self._velocity[some] = self._moved_particles(some, order, rng)

    def _ranking(self) -> Array:
        """Return the particles that have a value, the best first."""
        keys = self._keys()
        return np.argsort(keys, kind="stable")[: np.count_nonzero(keys < math.inf)]

    def _moved_particles(
        self, particles: Array, order: Array, rng: np.random.Generator
    ) -> tuple[Rows, Rows]:
        """Return the next positions and velocities of some particles."""
        x, best = self._place[particles], self._x
        if not len(order):  # all have failed since the restart
            return self.space.sample(len(x), rng), np.zeros_like(x)
        # The differences of only a few would soon vanish.
        close = order[: self._close] if len(order) >= self._close else np.arange(self._size)
        guides = best[order[: self._guides]]
        goal = guides.mean(axis=0) if self._is_crowded else rng.choice(guides, len(x))
        pulls = np.stack([self._own * (best[particles] - x), _SOCIAL * (goal - x)])
        factors = rng.random(pulls.shape)
        v = (pulls * factors).sum(axis=0)
        if self._axes is not None:
            along = ((pulls / self._range) @ self._axes * factors).sum(axis=0)
            v = np.where(rng.random((len(x), 1)) < _TURNED, along @ self._axes.T * self._range, v)
        first, second = best[close[(rng.random((2, len(x))) * len(close)).astype(np.intp)]]
        v += _INERTIA * self._velocity[particles] + self._difference * (first - second)
        x += v
        inside = np.clip(x, self.space.lower, self.space.upper)
        return inside, np.where(inside == x, v, -0.5 * v)

    def _learn_axes(self, order: Array) -> None:
        good = order[: self._size // 2]
        if self._c.size and len(good) > 1:
            steps = self._x[good]  # a copy, changed in place because a swarm may be very large
            steps -= steps.mean(axis=0)
            steps /= self._range
            c = steps.T @ steps
            self._c = _MEMORY * self._c + c / max(np.trace(c), 1e-300)
            self._loaded()

    def _has_converged(self, order: Array) -> bool:
        """Return whether the better half has found the same value, and it is no mere plateau."""
        if len(order) < self._size // 2:
            return False
        ends = order[[0, self._size // 2 - 1]]
        values = self._f[ends]
        if self._violation is not None and self._violation[ends].any():
            values = self._violation[ends]
        if not abs(values[1] - values[0]) <= _AGREEMENT * abs(values[0]):
            return False
        # Over a wide region, digits may agree only because the values have a large offset.
        widths = np.ptp(self._x[order[: self._size // 2]], axis=0) / self._range
        return bool(values[0] == values[1] or widths.max() < 1e-4)

    def _restart(self) -> None:
        self._run += 1
        self._place[:] = self._x[:] = self._drawn()
        self._f[:], self._velocity[:], self._c[:] = math.inf, 0, 0
        self._difference, self._contracts = self._first_difference, False
        self._loaded()
