"""CatCMA with margin: CMA-ES for mixed real, integer and categorical variables.

R. Hamano et al., "CatCMA with margin for single- and multi-objective mixed-variable black-box
optimization", arXiv:2504.07884, 2025; implemented by the package cmaes.
"""

import math
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.record import Record
from paropt_hpc.metaheuristics.samplers.sampler import Sampler, register_sampler
from paropt_hpc.metaheuristics.space import Integer, Space

__all__ = ["CatCMA", "comparable"]

Rows = NDArray[np.float64]
_MAX_VALUES = 1000  # an integer with more values is searched as a real number


@register_sampler("catcma")
@dataclass(kw_only=True, eq=False)
class CatCMA(Sampler):
    """CMA-ES for mixed variables, which updates its distribution after `population` evaluations.

    Parameters
    ----------
    space, seed, outputs, constrained
        See `Sampler`; for one objective.
    population : int, optional
        Evaluations per update of the distribution; default: 4 + floor(3 log n).

    Raises
    ------
    ConfigError
        If the package cmaes is not installed.
    """

    population: int | None = None

    def __post_init__(self) -> None:
        if self.outputs > 1:
            raise ConfigError("'catcma' is for one objective; use 'steady-ga'")
        if "permutation" in self.space.kinds:
            raise ConfigError("'catcma' does not support permutations; use 'ga'")
        try:
            from cmaes import CatCMAwM
        except ImportError:
            raise ConfigError("'catcma' needs cmaes: pip install 'paropt-hpc[search]'") from None
        self._real, self._whole, self._discrete = _parts(self.space)
        unit = [[0.0, 1.0]] * len(self._real)
        values = [np.linspace(0, 1, self._count(i)).tolist() for i in self._whole]
        choices = [self._count(i) for i in self._discrete]
        self._cma = CatCMAwM(
            x_space=unit or None,
            z_space=values or None,
            c_space=choices or None,
            population_size=self.population,
            seed=self.seed % 2**32,
        )
        self._asked: dict[int, tuple[Any, Rows]] = {}
        self._told: list[tuple[Any, Record]] = []

    def suggest(self, number: int) -> Rows:
        """Return a sample of the current distribution."""
        self._cma.reseed_rng(int(philox(self.seed, "trial", number).integers(2**32)))
        solution = self._cma.ask()
        low, span = self.space.lower, self.space.upper - self.space.lower
        row = np.empty(self.space.dimension)
        if self._real:
            row[self._real] = low[self._real] + solution.x * span[self._real]
        for i, share in zip(self._whole, solution.z if self._whole else (), strict=True):
            row[i] = low[i] + 0.5 + share * (span[i] - 1)
        for i, chosen in zip(self._discrete, solution.c if self._discrete else (), strict=True):
            row[i] = np.flatnonzero(chosen)[0]
        self._asked[number] = solution, row
        return row

    def tell(self, record: Record) -> None:
        """Learn from an evaluation, also from one of an earlier run."""
        if record.number not in self._asked:
            self.suggest(record.number)
        solution, row = self._asked.pop(record.number)
        if not np.allclose(row, record.row):  # others had ended in between
            solution = self._solution(solution, record.row)
        self._told.append((solution, record))
        if len(self._told) == self._cma.population_size:
            values = comparable([record for _, record in self._told])
            self._cma.tell([(one, f) for (one, _), f in zip(self._told, values, strict=True)])
            self._told.clear()

    def _solution(self, like: Any, row: Rows) -> Any:
        """Return a row as a solution of cmaes, the inverse of `suggest`."""
        low, span = self.space.lower, self.space.upper - self.space.lower
        x = ((row - low) / span)[self._real]
        z = ((row - low - 0.5) / np.maximum(span - 1, 1))[self._whole]
        chosen: Any = None if like.c is None else np.zeros_like(like.c)
        for i, column in enumerate(self._discrete):
            chosen[i, int(row[column])] = True
        raw = np.concatenate([x, z]) if self._real or self._whole else None
        return replace(like, x=x, z=z, c=chosen, _v_raw=raw)

    def _count(self, column: int) -> int:
        """Return how many values a discrete column has."""
        low, high = self.space.lower[column], self.space.upper[column]
        return 2 if self.space.kinds[column] == "binary" else round(high - low)


def _parts(space: Space) -> tuple[list[int], list[int], list[int]]:
    """Return the indices of the real, the integer and the categorical columns.

    An integer on a logarithmic scale, or with very many values, is searched as a real number.
    """
    real: list[int] = []
    whole: list[int] = []
    discrete: list[int] = []
    for name, variable in space.variables.items():
        columns = range(*space.columns[name].indices(space.dimension))
        few = isinstance(variable, Integer) and variable.high - variable.low < _MAX_VALUES
        if variable.kind in ("categorical", "binary"):
            discrete += columns
        elif few and not getattr(variable, "log", False):
            whole += columns
        else:
            real += columns
    return real, whole, discrete


def comparable(records: list[Record]) -> list[float]:
    """Return values that rank infeasible points after feasible ones, and failures last."""
    fit = [one.values[0] for one in records if one.values and not any(one.values[1:])]
    worst = max(fit, default=0.0)
    found = [
        math.inf if not one.values else worst + one.values[1] if any(one.values[1:])
        else one.values[0]
        for one in records
    ]  # fmt: skip
    last = max((value for value in found if value < math.inf), default=0.0)
    return [min(value, last + 1.0) for value in found]
