"""CatCMA with margin: CMA-ES for mixed real, integer and categorical variables.

R. Hamano et al., "CatCMA with margin for single- and multi-objective mixed-variable black-box
optimization", arXiv:2504.07884, 2025; implemented by the package cmaes.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError, install_hint
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.history.record import Record, best_of
from paropt_hpc.metaheuristics.samplers.sampler import Sampler, register_sampler
from paropt_hpc.metaheuristics.space import Rows, Space
from paropt_hpc.runs.memory_check import check_memory

_MAX_VALUES = 1000  # an integer with more values is searched as a real number


@register_sampler("catcma")
@whole_numbers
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

    follows_start = True
    population: int | None = None

    def __post_init__(self) -> None:
        if self.outputs > 1:
            raise ConfigError("'catcma' is for one objective; use 'steady-ga'")
        if "permutation" in self.space.kinds:
            raise ConfigError("'catcma' does not support permutations; use 'ga'")
        if self.population is not None:
            self._check_population(self.population, 2)
        self._real, self._whole, self._discrete = _parts(self.space)
        n = len(self._real) + len(self._whole)
        check_memory(5 * 8 * n * n, f"algorithm.name = 'catcma' with {n} variables", "use 'ga'")
        self._cma = self._new_cma()
        self.population = self._cma.population_size
        self._has_guess = False
        self._asked: dict[int, tuple[Any, Rows]] = {}
        self._told: list[tuple[Any, Record]] = []

    def _new_cma(self, **start: Any) -> Any:
        try:
            from cmaes import CatCMAwM
        except ImportError:
            raise ConfigError(f"'catcma' needs cmaes: {install_hint('cmaes')}") from None
        unit = [[0.0, 1.0]] * len(self._real)
        values = [np.linspace(0, 1, self._count(i)).tolist() for i in self._whole]
        choices = [self._count(i) for i in self._discrete]
        return CatCMAwM(
            x_space=unit or None,
            z_space=values or None,
            c_space=choices or None,
            population_size=self.population,
            seed=self.seed % 2**32,
            **start,
        )

    def start_from(self, row: Rows) -> None:
        """Centre the first distribution on a guess."""
        self._center(row)
        self._has_guess = True

    def learn_from(self, records: Sequence[Record]) -> None:
        """Centre the first distribution on the best result, unless there is a guess."""
        if not self._has_guess and (best := best_of(records)) is not None:
            self._center(best.row)

    def _center(self, row: Rows) -> None:
        center, start = self._solution(self._cma.ask(), row), {}
        if center._v_raw is not None:
            # The widths that cmaes takes in the middle of the range; at a bound it would take 0.
            widths = [1 / 12] * len(self._real) + [1 / 10] * len(self._whole)
            start = {"mean": center._v_raw, "cov": np.diag(np.square(widths))}
        if self._discrete:
            counts = np.array([[self._count(column)] for column in self._discrete])
            uniform = (np.arange(counts.max()) < counts) / counts
            start["cat_param"] = (uniform + center.c) / 2
        self._cma = self._new_cma(**start)

    def suggest(self, number: int) -> Rows:
        """Return a sample of the current distribution."""
        self._asked[number] = self._sample(philox(self.seed, "trial", number))
        return self._asked[number][1]

    def _draw(self, number: int, rng: np.random.Generator) -> Rows:
        return self._sample(rng)[1]

    def _sample(self, rng: np.random.Generator) -> tuple[Any, Rows]:
        """Return a sample as a solution of cmaes, and as a row."""
        self._cma.reseed_rng(int(rng.integers(2**32)))
        solution = self._cma.ask()
        low, span = self.space.lower, self.space.upper - self.space.lower
        row = np.empty(self.space.dimension)
        if self._real:
            row[self._real] = low[self._real] + solution.x * span[self._real]
        for i, share in zip(self._whole, solution.z if self._whole else (), strict=True):
            step = span[i] / self._count(i)
            row[i] = low[i] + step / 2 + share * (span[i] - step)
        for i, chosen in zip(self._discrete, solution.c if self._discrete else (), strict=True):
            row[i] = np.flatnonzero(chosen)[0]
        return solution, row

    def tell(self, record: Record) -> None:
        """Learn from an evaluation, also from one of an earlier run."""
        if record.number not in self._asked:
            self.suggest(record.number)
        solution, row = self._asked.pop(record.number)
        if record.failed and len(self._asked) >= self._cma.population_size:
            return  # quick failures would fill whole generations before the others are back
        if not self._is_same(row, record.row):  # others had ended in between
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
        step = (span / self.space.levels)[self._whole]
        z = ((row - low)[self._whole] - step / 2) / (span[self._whole] - step)
        chosen: Any = None if like.c is None else np.zeros_like(like.c)
        for i, column in enumerate(self._discrete):
            chosen[i, int(row[column])] = True
        raw = np.concatenate([x, z]) if self._real or self._whole else None
        return replace(like, x=x, z=z, c=chosen, _v_raw=raw)

    def _count(self, column: int) -> int:
        """Return how many values a discrete column has."""
        return int(self.space.levels[column])


def _parts(space: Space) -> tuple[list[int], list[int], list[int]]:
    """Return the indices of the real, the integer and the categorical columns.

    An integer on a logarithmic scale, or with very many values, is searched as a real number.
    """
    real: list[int] = []
    whole: list[int] = []
    discrete: list[int] = []
    for name, variable in space.variables.items():
        columns = range(*space.columns[name].indices(space.dimension))
        few = space.levels[columns[0]] <= _MAX_VALUES
        if variable.kind in ("categorical", "binary"):
            discrete += columns
        elif few and not getattr(variable, "log", False):
            whole += columns
        else:
            real += columns
    return real, whole, discrete


def comparable(records: list[Record]) -> list[float]:
    """Return values that rank infeasible points after feasible ones, and failures last.

    All have the unit of the objective, since CatCMA derives its penalty at the bounds from them.
    """
    values = [one.values[0] for one in records if one.values] or [0.0]
    worst = max(values)
    step = max(worst - min(values), 1e-9 * abs(worst)) / len(records) or 1.0
    violations = [sum(one.values[1:]) if one.values else math.inf for one in records]
    places = {violation: place for place, violation in enumerate(sorted({0.0, *violations}))}
    return [
        worst + step * places[violation] if violation > 0 else one.values[0]
        for one, violation in zip(records, violations, strict=True)
    ]
