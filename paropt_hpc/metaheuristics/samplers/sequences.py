"""Samplers that do not learn: a point depends on the seed and its number alone.

Optuna's `QMCSampler` and `GridSampler` count the trials of their own study instead, so that the
parts of a search would repeat each other's points; `random` also works without Optuna.
"""

import itertools
import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError, install_hint
from paropt_hpc.kernels.rng import shared_philox
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.samplers.sampler import MAX_BATCH, Sampler, register_sampler
from paropt_hpc.metaheuristics.space import Binary, Categorical, Permutation, Rows, Variable

_LOG = logging.getLogger(__name__)
_MAX_AXIS, _MAX_GRID = 10**6, 10**9  # values of a variable, points of a grid


class _Sequence(Sampler):
    """Suggests the same points on any number of ranks, whatever their values."""

    max_batch = MAX_BATCH

    def tell(self, record: Record) -> None:
        """Do nothing: the points are fixed."""

    def learn_from(self, records: Sequence[Record]) -> None:
        """Do nothing: the points are fixed."""


@register_sampler("random")
class Random(_Sequence):
    """Uniform random points, for `log` variables uniform in the logarithm."""

    def suggest(self, number: int) -> Rows:
        """Return the row of this number."""
        return self._draw(number, shared_philox(self.seed, "trial", number))


@register_sampler("sobol")
class Sobol(_Sequence):
    """Points that fill the space evenly: a scrambled Sobol sequence, by SciPy."""

    @cached_property
    def _points(self) -> Any:
        try:
            from scipy.stats import qmc
        except ImportError:
            raise ConfigError(
                f"'sobol' needs SciPy: {install_hint('scipy')}; or use 'random'"
            ) from None
        # The points of `rng=self.seed`, which SciPy has only since 1.15.
        return qmc.Sobol(self.space.dimension, seed=np.random.default_rng(self.seed))

    def suggest(self, number: int) -> Rows:
        """Return the row of this number."""
        points = self._points
        if number < points.num_generated:
            points.reset()
        if number > points.num_generated:  # takes time in proportion to the distance
            points.fast_forward(number - points.num_generated)
        unit = points.random(1)[0]
        return self.space.lower + unit * (self.space.upper - self.space.lower)


@register_sampler("halton")
class Halton(_Sequence):
    """A Halton sequence with a random shift: fills the space evenly without SciPy.

    For up to about ten variables; with more, the first points of neighbouring ones are correlated.
    """

    @cached_property
    def _bases(self) -> list[int]:
        primes = (n for n in itertools.count(2) if all(n % k for k in range(2, math.isqrt(n) + 1)))
        return list(itertools.islice(primes, self.space.dimension))

    def suggest(self, number: int) -> Rows:
        """Return the row of this number."""
        return np.array(Halton.suggest_batch(self, [number])[0][0])

    def suggest_batch(self, numbers: Sequence[int]) -> tuple[Rows, Rows]:
        """Return the rows of these numbers."""
        shift = shared_philox(self.seed, "Halton shift").random(self.space.dimension)
        unit = (shift + _radical_inverses(np.add(numbers, 1), np.array(self._bases))) % 1.0
        rows = self.space.lower + unit * (self.space.upper - self.space.lower)
        return rows, self.space.snapped(rows)


def _radical_inverses(numbers: NDArray[np.int64], bases: NDArray[np.int64]) -> Rows:
    """Return the digits of each number in each base, mirrored at the radix point."""
    inverses, digit, left = np.zeros((len(numbers), len(bases))), 1.0 / bases, numbers[:, None]
    while left.any():
        left, rest = np.divmod(left, bases)
        inverses += rest * digit
        digit /= bases
    return inverses


@register_sampler("grid")
@whole_numbers
@dataclass(kw_only=True, eq=False)
class Grid(_Sequence):
    """All combinations of some values of each variable.

    Parameters
    ----------
    space, seed, outputs, constrained
        See `Sampler`.
    points : int
        Number of values of a real or integer variable, equally spaced on its scale, with the
        bounds. Categorical and binary variables use all their values. At most 1,000,000, and
        1,000,000,000 combinations to evaluate. If it is not given, `minimize` and
        ``paropt optimize`` lower it until the grid fits into their budget.
    """

    points: int = 5

    def __post_init__(self) -> None:
        if self.points < 2:
            raise ConfigError(f"a grid needs at least 2 points per variable, got {self.points}")
        if self.points > _MAX_AXIS:
            raise ConfigError(f"algorithm.points must be at most {_MAX_AXIS:,}, got {self.points}")
        space, size = self.space, 1
        self._axes: list[Rows] = []  # of each column
        for name, variable in space.variables.items():
            columns = space.columns[name]
            for low, high in zip(space.lower[columns], space.upper[columns], strict=True):
                self._axes.append(_axis(variable, np.linspace(low, high, self.points)))
                size *= len(self._axes[-1])
                if size >= 2**63:  # beyond the numbers of evaluations
                    digits = np.log10(np.minimum(space.levels, self.points)).sum()
                    raise self._too_large(f"about 10^{digits:.0f}")
        self.limit = size

    def _too_large(self, size: str) -> ConfigError:
        return ConfigError(
            f"algorithm.points = {self.points} with {self.space.dimension} variables makes a grid "
            f"of {size} points, but the limit is {_MAX_GRID:,}; use fewer, or 'sobol'"
        )

    def check_budget(self, evaluations: int | None) -> None:
        """Log the size of the grid; warn if the budget covers only a corner of it."""
        assert self.limit is not None
        if min(self.limit, evaluations or self.limit) > _MAX_GRID:
            raise self._too_large(f"{self.limit:,}")
        if evaluations is None or evaluations >= self.limit:
            _LOG.info("the grid has %s points", f"{self.limit:,}")
            return
        constant, sizes = self.unvaried(evaluations), self._axes
        _LOG.warning(
            "the grid has %s points, but budget.evaluations = %d covers only its first ones%s; "
            "lower algorithm.points, or use 'sobol'",
            f"{self.limit:,}",
            evaluations,
            f", in which {constant} of {len(sizes)} variables never change" if constant else "",
        )

    def fits(self, evaluations: int) -> bool:
        """Return whether a budget covers the whole grid."""
        return math.prod(map(len, self._axes)) <= evaluations

    def unvaried(self, evaluations: int) -> int:
        """Return how many variables never change within the first evaluations."""
        sizes = [len(axis) for axis in self._axes if len(axis) > 1]
        return sum(math.prod(sizes[i + 1 :]) >= evaluations for i in range(len(sizes)))

    def _draw(self, number: int, rng: np.random.Generator) -> Rows:
        return self.suggest(number)

    def suggest(self, number: int) -> Rows:
        """Return the row of this number; the last column changes fastest."""
        return np.array(Grid.suggest_batch(self, [number])[0][0])

    def suggest_batch(self, numbers: Sequence[int]) -> tuple[Rows, Rows]:
        """Return the rows of these numbers."""
        values, starts, sizes = self._joined_axes
        rows = values[starts + np.column_stack(np.unravel_index(numbers, sizes))]
        return rows, self.space.snapped(rows)

    @cached_property
    def _joined_axes(self) -> tuple[Rows, NDArray[np.intp], list[int]]:
        """The values of all columns, where those of each begin, and how many it has."""
        sizes = [*map(len, self._axes)]
        return np.concatenate(self._axes), np.cumsum([0, *sizes[:-1]]), sizes


def _axis(variable: Variable, spaced: Rows) -> Rows:
    """Return the values of a variable in the grid, as columns of a row."""
    if isinstance(variable, Permutation):
        raise ConfigError("a grid has no permutations; use 'random'")
    if isinstance(variable, Categorical):
        return np.arange(len(variable.choices), dtype=np.float64)
    if isinstance(variable, Binary):
        return np.array([0.0, 1.0])
    values = variable.decode(spaced)
    return variable.encode(np.unique(values))
