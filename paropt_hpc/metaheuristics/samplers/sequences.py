"""Samplers that do not learn: a point depends on the seed and its number alone.

Optuna's `QMCSampler` and `GridSampler` count the trials of their own study instead, so that the
parts of a search would repeat each other's points; `random` also works without Optuna.
"""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.record import Record
from paropt_hpc.metaheuristics.samplers.sampler import Sampler, register_sampler
from paropt_hpc.metaheuristics.space import Binary, Categorical, Permutation, Variable

__all__ = ["Grid", "Random", "Sobol"]

Rows = NDArray[np.float64]


class _Sequence(Sampler):
    """Suggests the same points on any number of ranks, whatever their values."""

    def tell(self, record: Record) -> None:
        """Do nothing: the points are fixed."""


@register_sampler("random")
class Random(_Sequence):
    """Uniform random points, for `log` variables uniform in the logarithm."""

    def suggest(self, number: int) -> Rows:
        """Return the row of this number."""
        return self.space.sample(1, philox(self.seed, "trial", number))[0]


@register_sampler("sobol")
class Sobol(_Sequence):
    """Points that fill the space evenly: a scrambled Sobol sequence, by SciPy."""

    def suggest(self, number: int) -> Rows:
        """Return the row of this number."""
        try:
            from scipy.stats import qmc
        except ImportError:
            raise ConfigError("'sobol' needs SciPy: pip install scipy; or use 'random'") from None
        points = qmc.Sobol(self.space.dimension, rng=self.seed)
        if number:
            points.fast_forward(number)
        unit = points.random(1)[0]
        return self.space.lower + unit * (self.space.upper - self.space.lower)


@register_sampler("grid")
@dataclass(kw_only=True, eq=False)
class Grid(_Sequence):
    """All combinations of some values of each variable.

    Parameters
    ----------
    space, seed, outputs, constrained
        See `Sampler`.
    points : int
        Number of values of a real or integer variable, equally spaced on its scale, with the
        bounds. Categorical and binary variables use all their values.
    """

    points: int = 5

    def __post_init__(self) -> None:
        if self.points < 2:
            raise ConfigError(f"a grid needs at least 2 points per variable, got {self.points}")
        self._axes: list[Rows] = []  # of each column
        for variable in self.space.variables.values():
            self._axes += [_axis(variable, self.points)] * (variable.size or 1)
        self.limit = math.prod(map(len, self._axes))

    def suggest(self, number: int) -> Rows:
        """Return the row of this number; the last column changes fastest."""
        places = np.unravel_index(number, [len(axis) for axis in self._axes])
        return np.array([axis[place] for axis, place in zip(self._axes, places, strict=True)])


def _axis(variable: Variable, points: int) -> Rows:
    """Return the values of a variable in the grid, as columns of a row."""
    if isinstance(variable, Permutation):
        raise ConfigError("a grid has no permutations; use 'random'")
    if isinstance(variable, Categorical):
        return np.arange(len(variable.choices), dtype=np.float64)
    if isinstance(variable, Binary):
        return np.array([0.0, 1.0])
    values = variable.decode(np.linspace(*variable.bounds(), points))
    return variable.encode(np.unique(values))
