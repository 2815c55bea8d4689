"""CMA-ES with restarts, in which no rank waits for the slowest evaluation.

A free rank gets a sample of the current distribution. A generation consists of the next results to
arrive, whichever distribution they were drawn from: without the late ones, the search would avoid
the regions where evaluations are slow. Their steps are clipped as in N. Hansen, "Injecting external
solutions into CMA-ES", arXiv:1110.4181, 2011.

Samples are reflected at the bounds, and the distribution learns the reflected points. Late points
widen it at first, and it would otherwise get lost among the mirror images of the space.
"""

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import repeat
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc._util.pickle_hooks import added_attributes, renamed_attributes
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.rng import philox, shared_philox
from paropt_hpc.metaheuristics.algorithms.box_cmaes import BoxCMAES
from paropt_hpc.metaheuristics.algorithms.cma_es import IpopCMAES, _Rates
from paropt_hpc.metaheuristics.history.record import Record, best_of
from paropt_hpc.metaheuristics.samplers.sampler import MAX_BATCH, Sampler, register_sampler
from paropt_hpc.metaheuristics.space import Rows

_BLOCK = 32  # samples of one random stream
_FAILURES = 3  # for each member and running evaluation, after which a generation ends incomplete
_SAME_MINIMUM = 1e-3  # distance in the unit cube
_OTHER_RUN = 1e3  # standard deviations
_NO_VALUES = math.inf, math.inf  # value and violation
_CALM = 0.25  # factor on the learning rate of the variances, with noise

#: a running sample: its row and the rounded one, unless the space is plain, and its run
_Started = tuple[Any, Any, int]


class _Member(NamedTuple):
    """A result that waits for the end of its generation."""

    record: Record
    #: before it was rounded to the values of the variables
    row: Rows
    #: whether its origin is unknown, as that of most rows of a resumed table
    is_foreign: bool


class _Distribution(IpopCMAES):
    """CMA-ES that learns from any samples."""

    #: the row at which the last run has ended
    minimum: Rows
    _lag = 1.0  # generations until a sample returns
    _follows = False  # the points of another search, which has decided when a run ends

    @property
    def run(self) -> int:
        """How many restarts there have been."""
        return self._run

    @property
    def moves(self) -> int:
        """How often `keep_start` has set the distribution anew."""
        return self._start_rule.moves if self._start_rule else 0

    @property
    def start(self) -> Rows:
        """The start of `keep_start`, as the objective gets it."""
        assert self._start_rule is not None
        return self.space.snapped(self._start_rule.start)

    def center(self, row: Rows) -> None:
        """Move the mean to a row, which is the start."""
        self._mean = (row - self.space.lower) / self._range
        if self._start_rule:
            self._start_rule.start = row

    def note(self, record: Record, *, is_start: bool = False) -> None:
        """Let `keep_start` know of a result outside of a generation."""
        if self._start_rule and record.values:
            f, violation = np.array([[*record.values, 0.0][:2]]).T
            self._note_best(record.row[None], f, violation)
            if is_start:
                self._start_rule.offer(record.row, f[0], violation[0])

    def rows_of(self, normal: Rows) -> Rows:
        """Return the samples of standard normal vectors, as rows."""
        return self._samples_of(normal, None)

    def learn(self, members: Sequence[tuple[Record, Rows, bool]], running: int) -> None:
        """Update the distribution; pruned and missing members rank last."""
        size, count, n = self._samples, len(members), self.space.dimension
        self._lag = max(1.0, running / size)
        x = np.concatenate([row for _, row, _ in members]).reshape(count, n)
        x = x if count == size else np.resize(x, (size, n))
        z, lengths = self._normals_of(x)
        self._follows = 2 * sum([is_foreign for _, _, is_foreign in members]) > count
        if self._follows and np.median(lengths) > _OTHER_RUN * math.sqrt(n):
            self._restart()  # as the search did that has drawn them
            return
        self._z = z
        values = [one.values or _NO_VALUES for one, _, _ in members] + [_NO_VALUES] * (size - count)
        self._asked, violation = x, None
        if max(map(len, values[:count])) > 1:
            violation = np.array([one[1] if len(one) > 1 else 0.0 for one in values])
            violation = violation if violation[:count].any() else None
        self.tell(x, np.array([one[0] for one in values], np.float64), violation)

    def _update(self, order: NDArray[np.intp], succeeded: int) -> None:
        rates = usual = self._rates
        if succeeded < len(order):  # select, and learn as slowly, as a generation of that size
            rates = self._rates_for(max(4, succeeded))
        self._rates = replace(
            rates,
            # A late point is bad because the mean has moved on. A negative weight for it would
            # shorten the steps in just that direction.
            weights=np.maximum(rates.weights, 0),
            # A distribution that adapts faster than its samples return collapses.
            c_mu=min(rates.c_mu, 1 / self._lag),
            d_sigma=max(rates.d_sigma, self._lag / 2),
        )
        super()._update(order[: len(rates.weights)], succeeded)
        self._rates = usual

    @property
    def _max_age(self) -> float:
        return super()._max_age * self._lag

    def _is_flat(self, keys: Rows, step: float) -> bool:
        return not self._follows and super()._is_flat(keys, step)

    def _restart(self) -> None:
        self.minimum = self.space.snapped(self.rows_of(np.zeros((1, self.space.dimension)))[0])
        super()._restart()


class _Diagonal(_Distribution):
    _separable = True


class _InBox(_Distribution, BoxCMAES):
    """The same with the updates of `BoxCMAES`."""

    _has_pairs = False  # they would fall into different generations

    @property
    def _diagonal_rate(self) -> float:
        return super()._diagonal_rate / self._lag


class _ForNoise(_InBox):
    """The same with lower learning rates, which average out more noise."""

    def _rates_for(self, samples: int) -> _Rates:
        return _Rates.of(self.space.dimension, samples, self._separable)

    @property
    def _diagonal_rate(self) -> float:
        return _CALM * super()._diagonal_rate


@renamed_attributes(_paropt_outdated="_outdated")
@register_sampler("steady-cmaes")
@added_attributes(_outdated=lambda _: set(), _drawn=None, _normals=lambda _: {})
@whole_numbers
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
    sigma, tolerance, keep_start
        See `CMAES`.
    separable : bool
        Adapt only the diagonal of the covariance matrix, as ``sep-cmaes`` does.
    """

    follows_start = True
    max_batch = MAX_BATCH
    population: int | None = None
    sigma: float = 0.2
    tolerance: float | None = None
    separable: bool = False
    keep_start: bool = False

    def __post_init__(self) -> None:
        if self.outputs > 1:
            raise ConfigError(f"{self.name!r} is for one objective; use 'steady-ga'")
        if "permutation" in self.space.kinds:
            raise ConfigError(f"{self.name!r} does not support permutations; use 'steady-ga'")
        if self.population is not None:
            self._check_population(self.population, 4)
        self._cma = self._new_distribution(
            seed=self.seed,
            population=self.population,
            sigma=self.sigma,
            tolerance=self.tolerance,
            keep_start=self.keep_start,
        )
        self.population = self._cma.population_size
        self._running: dict[int, _Started] = {}
        # The last samples of this generation: the first number, their rows, and the rounded ones.
        self._drawn: tuple[int, Rows, Rows] | None = None
        self._normals: dict[int, Rows] = {}  # of their blocks
        self._members: list[tuple[Record, Rows, bool]] = []  # see `_Member`
        self._failures = 0
        # Samples from before a move of `keep_start`; as members they would undo or repeat it.
        self._outdated: set[int] = set()
        self._has_start = self._is_lost = False

    def _new_distribution(self, **options: Any) -> _Distribution:
        return (_Diagonal if self.separable else _Distribution)(self.space, **options)

    def start_from(self, row: Rows) -> None:
        """Center the first distribution on a guess."""
        self._cma.center(row)
        self._has_start = True

    def learn_from(self, records: Sequence[Record]) -> None:
        """Center the first distribution on the best result, unless there is a guess."""
        if (best := best_of(records)) is None:
            return
        if not self._has_start:
            self.start_from(best.row)
        self._cma.note(best, is_start=True)

    def suggest(self, number: int) -> Rows:
        """Return a sample of the current distribution."""
        return np.array(SteadyCMAES.suggest_batch(self, [number])[0][0])

    def suggest_batch(self, numbers: Sequence[int]) -> tuple[Rows, Rows]:
        """Return samples of the current distribution."""
        start, space = numbers[0], self.space
        if numbers[-1] - start >= MAX_BATCH:  # as in a search of many parts
            numbers = numbers[: bisect_left(numbers, start + MAX_BATCH)]
        first, rows, rounded = self._samples(start, numbers[-1])
        places: Any = slice(start - first, start - first + len(numbers))
        if numbers[-1] - start >= len(numbers):
            places = np.subtract(numbers, first)
        if space.is_plain:  # its records have the rows
            rows = rounded = rows[places]
            self._running.update(zip(numbers, repeat((None, None, self._cma.run))))
        else:
            rows, rounded = rows[places], rounded[places]
            started = zip(rows, rounded, repeat(self._cma.run))
            self._running.update(zip(numbers, started, strict=False))
        if not self._is_lost:
            return rows, rounded
        rows = rows.copy()  # all samples fail, so look elsewhere too
        for place, number in enumerate(numbers):
            if number % 2:
                rows[place] = super()._draw(number, philox(self.seed, "trial", number))
        return rows, space.snapped(rows)

    def _samples(self, first: int, last: int) -> tuple[int, Rows, Rows]:
        """Return `_drawn` for a range of numbers, each of which has its own normal vector."""
        drawn = self._drawn
        if drawn is None or not (drawn[0] <= first and last < drawn[0] + len(drawn[1])):
            blocks = range(first // _BLOCK, last // _BLOCK + 1)
            self._normals = {block: self._normal(block) for block in blocks}
            rows = self._cma.rows_of(np.concatenate([*self._normals.values()]))
            rounded = rows if self.space.is_plain else self.space.snapped(rows)
            drawn = self._drawn = blocks[0] * _BLOCK, rows, rounded
        return drawn

    def _normal(self, block: int) -> Rows:
        if block in self._normals:
            return self._normals[block]
        rng = shared_philox(self.seed, "trials", block)
        return rng.standard_normal((_BLOCK, self.space.dimension))

    def _draw(self, number: int, rng: np.random.Generator) -> Rows:
        return np.array(self._cma.rows_of(rng.standard_normal((1, self.space.dimension)))[0])

    def tell(self, record: Record) -> None:
        """Learn from an evaluation, also from one of an earlier run."""
        SteadyCMAES.tell_batch(self, [record])

    def tell_batch(self, records: Sequence[Record]) -> None:
        """Learn from evaluations, also from those of an earlier run."""
        running, is_plain, due = self._running, self.space.is_plain, 0
        for record in records:
            if not due:  # a generation begins
                members, outdated, run = self._members, self._outdated, self._cma.run
                due = self._cma.population_size
            started = running.pop(number := record.number, None)
            is_usual = is_plain and started and started[2] == run and number and not record.status
            if is_usual and number not in outdated:
                members.append((record, record.row, False))
            else:
                self._note(record, started)
            failures = self._failures
            if len(members) == due or (failures and failures >= _FAILURES * (due + len(running))):
                self._end_generation()
                due = 0

    def _note(self, record: Record, started: _Started | None) -> None:
        """Take any result as a member or a failure; `started` is its entry of `_running`."""
        suggested = record.row if started else self.suggest(record.number)
        row, rounded, run = started or self._running.pop(record.number)
        if self.space.is_plain:
            row = rounded = suggested
        if self.keep_start and self._has_start and record.number == 0:
            self._cma.note(record, is_start=self._is_same(record.row, self._cma.start))
        is_outdated = record.number in self._outdated
        self._outdated.discard(record.number)
        if record.failed:
            self._failures += 1
        elif is_outdated:
            self._cma.note(record)
        elif run == self._cma.run or not self._is_last_minimum(record.row):
            is_own = rounded.tobytes() == record.row.tobytes()
            if is_own or (not self.space.is_plain and self._is_same(rounded, record.row)):
                self._members.append(_Member(record, row, is_foreign=False))
            else:
                self._members.append(_Member(record, record.row, is_foreign=started is None))

    def _is_last_minimum(self, row: Rows) -> bool:
        """Return whether a row only repeats the end of the last run, and would undo a restart."""
        distances = np.abs(row - self._cma.minimum) / (self.space.upper - self.space.lower)
        return bool(distances.max() < _SAME_MINIMUM)

    def _end_generation(self) -> None:
        self._is_lost, self._failures = not self._members, 0
        if self._members:
            moves = self._cma.moves
            self._cma.learn(self._members, len(self._running))
            if self._cma.moves != moves:
                self._outdated = {*self._running}
            self._members, self._drawn = [], None


@register_sampler("steady-box-cmaes")
@whole_numbers
@dataclass(kw_only=True, eq=False)
class SteadyBoxCMAES(SteadyCMAES):
    """The asynchronous form of `BoxCMAES`.

    Parameters
    ----------
    space, seed, outputs, constrained, population, sigma, tolerance, keep_start
        See `SteadyCMAES`.
    separable : bool, optional
        See `BoxCMAES`.
    noisy : bool
        Learn the covariance matrix more slowly. That helps if the noise grows with the value, but
        costs evaluations if the variables are badly scaled.
    """

    separable: bool | None = None  # type: ignore[assignment]
    noisy: bool = False

    def _new_distribution(self, **options: Any) -> _Distribution:
        kind = _ForNoise if self.noisy else _InBox
        return kind(self.space, separable=self.separable, **options)
