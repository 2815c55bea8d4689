"""CMA-ES with restarts, in which no rank waits for the slowest evaluation.

A free rank gets a sample of the current distribution. A generation consists of the next results to
arrive, whichever distribution they were drawn from: without the late ones, the search would avoid
the regions where evaluations are slow. Their steps are clipped as in N. Hansen, "Injecting external
solutions into CMA-ES", arXiv:1110.4181, 2011.

A *sample* is a point in the coordinates of the unit cube, before it is reflected at the bounds and
rounded to the values of the variables.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.algorithms.cma_es import IpopCMAES
from paropt_hpc.metaheuristics.record import Record, best_of
from paropt_hpc.metaheuristics.samplers.sampler import Sampler, register_sampler
from paropt_hpc.metaheuristics.space import Rows

__all__ = ["SteadyCMAES"]

_BLOCK = 32  # samples that are drawn at once
_FAILURES = 3  # for each member and running evaluation, after which a generation ends incomplete
_SAME_MINIMUM = 1e-3  # distance in the unit cube
_OTHER_RUN = 1e3  # standard deviations


class _Member(NamedTuple):
    """A result that waits for the end of its generation."""

    record: Record
    sample: Rows
    #: whether it is a sample of the current distribution
    is_fresh: bool
    #: whether its origin is unknown, as that of most rows of a resumed table
    is_foreign: bool


class _Distribution(IpopCMAES):
    """CMA-ES that learns from any samples."""

    _is_fresh = np.empty(0, bool)
    #: the row at which the last run has ended
    minimum: Rows | None = None

    def center(self, row: Rows) -> None:
        """Move the mean to a row."""
        self._mean = (row - self.space.lower) / self._range

    def draw(self, count: int, rng: np.random.Generator) -> tuple[Rows, Rows]:
        """Return samples, and their rows."""
        normal = rng.standard_normal((count, self.space.dimension))
        samples = self._mean + self._sigma * self._colour(normal)
        return np.abs(samples - 2 * np.rint(samples / 2)), self._rows(samples)

    def _rows(self, samples: Rows) -> Rows:
        reflected = np.abs(samples - 2 * np.rint(samples / 2))
        return np.minimum(self.space.lower + reflected * self._range, self.space.upper)

    def sample_of(self, row: Rows) -> Rows:
        """Return the mirror image of a row that is nearest to the mean."""
        mirror = 2 * np.rint(self._mean / 2)
        return mirror + np.copysign((row - self.space.lower) / self._range, self._mean - mirror)

    def learn(self, members: Sequence[_Member]) -> None:
        """Update the distribution; pruned and missing members rank last."""
        size, count = self._samples, len(members)
        samples = np.array([one.sample for one in members])
        self._follows = 2 * sum(one.is_foreign for one in members) > count
        z = self._whiten((samples - self._mean) / self._sigma)
        n, lengths = self.space.dimension, np.maximum(np.linalg.norm(z, axis=1), 1e-300)
        if self._follows and np.median(lengths) > _OTHER_RUN * math.sqrt(n):
            self._restart()  # as the search did that has drawn them
            return
        self._z, self._is_fresh = np.zeros((size, n)), np.zeros(size, bool)
        self._is_fresh[:count] = [one.is_fresh for one in members]
        clipped = np.minimum(1, (math.sqrt(n) + 2 * n / (n + 2)) / lengths)
        self._z[:count] = z * np.where(self._is_fresh[:count], 1, clipped)[:, None]
        values = np.full((size, 2), math.inf)
        values[:count] = [[*(one.record.values or [math.inf] * 2), 0.0][:2] for one in members]
        self._asked = np.resize(self._rows(samples), (size, n))
        self.tell(self._asked, values[:, 0], values[:, 1] if values[:count, 1].any() else None)

    def _update(self, order: np.ndarray, succeeded: int) -> None:
        # A late point is bad because the mean has moved on. A negative weight for it would shorten
        # the steps in just that direction.
        rates = self._rates
        import os
        mode = os.environ.get("MODE", "fresh")
        counts = (rates.weights > 0) | (self._is_fresh[order] & (mode != "none")) | (mode == "all")
        if mode[-1] == "4":
            from paropt_hpc.metaheuristics.algorithms.cma_es import _Rates
            q = _Rates.of(10, len(order) // 2, False)
            self._rates = replace(q, weights=np.insert(q.weights * ((q.weights > 0) | (mode == "all4")), q.mu, np.zeros(len(order) // 2)))
        else: self._rates = replace(rates, weights=rates.weights * counts)
        super()._update(order, succeeded)
        self._rates = rates

    def _is_flat(self, keys: Rows, step: float) -> bool:
        return not self._follows and super()._is_flat(keys, step)

    def _restart(self) -> None:
        self.minimum = self._rows(self._mean)
        super()._restart()


class _Diagonal(_Distribution):
    _separable = True


@register_sampler("steady-cmaes")
@dataclass(kw_only=True, eq=False)
class SteadyCMAES(Sampler):
    """Asynchronous CMA-ES, whose restarts double the population.

    Late results count in a later generation, and failures take no place in one.

    Parameters
    ----------
    space, seed, outputs, constrained
        See `Sampler`; for one objective. All variables are treated as numbers.
    population : int, optional
        Results per update of the distribution, best half of the evaluations that run at a time;
        default: that of ``ipop-cmaes``.
    sigma, tolerance
        See `CMAES`.
    separable : bool
        Adapt only the diagonal of the covariance matrix, as ``sep-cmaes`` does.
    """

    follows_start = True
    population: int | None = None
    sigma: float = 0.2
    tolerance: float | None = None
    separable: bool = False

    def __post_init__(self) -> None:
        if self.outputs > 1:
            raise ConfigError("'steady-cmaes' is for one objective; use 'steady-ga'")
        if "permutation" in self.space.kinds:
            raise ConfigError("'steady-cmaes' does not support permutations; use 'steady-ga'")
        if self.population is not None:
            self._check_population(self.population, 4)
        self._cma = (_Diagonal if self.separable else _Distribution)(
            self.space, seed=self.seed, population=self.population, sigma=self.sigma,
            tolerance=self.tolerance,
        )  # fmt: skip
        self.population = self._cma.population_size
        self._running: dict[int, tuple[Rows, Rows, int]] = {}  # sample, row and generation
        self._block: dict[int, tuple[Rows, Rows]] = {}  # the last one of this generation
        self._members: list[_Member] = []
        self._generation = self._restarted = self._failures = 0
        self._has_start = self._is_lost = False

    def start_from(self, row: Rows) -> None:
        """Center the first distribution on a guess."""
        self._cma.center(row)
        self._has_start = True

    def learn_from(self, records: Sequence[Record]) -> None:
        """Center the first distribution on the best result, unless there is a guess."""
        if not self._has_start and (best := best_of(records)) is not None:
            self.start_from(best.row)

    def suggest(self, number: int) -> Rows:
        """Return a sample of the current distribution."""
        block, place = divmod(number, _BLOCK)
        if block not in self._block:
            self._block = {block: self._cma.draw(_BLOCK, philox(self.seed, "trials", block))}
        samples, rows = self._block[block]
        self._running[number] = samples[place], rows[place], self._generation
        if self._is_lost and number % 2:
            return super()._draw(number, philox(self.seed, "trial", number))
        return np.array(rows[place])

    def _draw(self, number: int, rng: np.random.Generator) -> Rows:
        return np.array(self._cma.draw(1, rng)[1][0])

    def tell(self, record: Record) -> None:
        """Learn from an evaluation, also from one of an earlier run."""
        if is_unknown := record.number not in self._running:
            self.suggest(record.number)
        sample, row, generation = self._running.pop(record.number)
        if record.failed:
            self._failures += 1
        elif generation >= self._restarted and self._is_point(row, record.row):
            self._members.append(_Member(record, sample, generation == self._generation, False))
        elif generation >= self._restarted or not self._is_last_minimum(record.row):
            sample = self._cma.sample_of(record.row)
            self._members.append(_Member(record, sample, False, is_unknown))
        size = self._cma.population_size
        if len(self._members) == size or self._failures >= _FAILURES * (size + len(self._running)):
            self._end_generation()

    def _is_point(self, suggested: Rows, row: Rows) -> bool:
        """Return whether the row of a record is a suggestion, as the objective has got it."""
        if suggested.tobytes() == row.tobytes():
            return True
        return not self.space.is_plain and self._is_same(self.space.snapped(suggested), row)

    def _is_last_minimum(self, row: Rows) -> bool:
        """Return whether a row only repeats the result of the last run, and would undo a restart."""
        distances = np.abs(row - self._cma.minimum) / (self.space.upper - self.space.lower)
        return bool(distances.max() < _SAME_MINIMUM)

    def _end_generation(self) -> None:
        self._is_lost, self._failures = not self._members, 0
        if self._members:
            minimum = self._cma.minimum
            self._cma.learn(self._members)
            self._members, self._block = [], {}
            self._generation += 1
            if self._cma.minimum is not minimum:
                self._restarted = self._generation
