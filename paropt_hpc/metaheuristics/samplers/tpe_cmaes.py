"""TPE finds a good region, and CMA-ES refines its best point.

With ``keep_start``, ever shorter *probes* go around a start that the exploration has not beaten.
The step of a probe follows from its number, so any number of them may run at a time.
"""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc._util.pickle_hooks import added_attributes
from paropt_hpc.errors import ConfigError, install_hint
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.history.record import Record, best_of
from paropt_hpc.metaheuristics.samplers.catcma import comparable
from paropt_hpc.metaheuristics.samplers.optuna_samplers import Parzen
from paropt_hpc.metaheuristics.samplers.sampler import register_sampler
from paropt_hpc.metaheuristics.space import Rows, Space

_HALVINGS = 6  # if even these steps do not beat the start, it is a local minimum


@dataclass
class Probes:
    """Keeps track of the start and of the best result; points are shares of the ranges."""

    space: Space
    #: the numbers of the first probes, and their step size
    first: range
    sigma: float
    guess: Rows | None = None
    #: the result of the guess, or a better earlier one
    start: Record | None = None
    best: Record | None = None
    #: whether a probe has beaten the start
    has_won: bool = False

    def share(self, row: Rows) -> Rows:
        """Return a row as shares of the ranges."""
        return (row - self.space.lower) / (self.space.upper - self.space.lower)

    def distance(self, row: Rows, other: Rows) -> float:
        """Return the step size at which one row is a typical sample around the other."""
        return math.sqrt(np.mean((self.share(row) - self.share(other)) ** 2))

    @property
    def anchor(self) -> Rows | None:
        """The best point, unless that is far from the start; before its result, the guess."""
        if self.start is None or self.best is None:
            return self.guess if self.best is None else None
        is_near = self.distance(self.best.row, self.start.row) < self.sigma
        return self.best.row if is_near else None

    def _halvings(self, number: int) -> int:
        return (number - self.first.start) // len(self.first)

    def draw(self, number: int, rng: np.random.Generator) -> Rows | None:
        """Return the probe of a number, or None if that is for the usual search."""
        if self.has_won or self._halvings(number) > _HALVINGS or (anchor := self.anchor) is None:
            return None
        step = self.sigma / 2 ** self._halvings(number)
        point = self.share(anchor) + step * rng.standard_normal(len(anchor))
        return np.abs(point - 2 * np.rint(point / 2))

    def note(self, record: Record) -> float | None:
        """Note any result; return the length of its step if it improves on the anchor."""
        if record.number < 0 or (record.number == 0 and self.guess is not None):
            self.start = best_of([record, *filter(None, [self.start])])
        anchor, before = self.anchor, self.best
        self.best = best_of([record, *filter(None, [before])])
        if anchor is None or before is None or self.best is before:
            return None
        return self.distance(record.row, anchor) or None


@register_sampler("tpe-cmaes")
@added_attributes(_probes=None)
@whole_numbers
@dataclass(kw_only=True, eq=False)
class Refining(Parzen):
    """TPE for the first evaluations, then CMA-ES around the best point: for few evaluations.

    Parameters
    ----------
    space, seed, outputs, constrained
        See `Sampler`; for one objective. CMA-ES treats all variables as numbers.
    startup : int
        Number of random points before the model of TPE is used.
    explore : int
        Evaluations of the first phase, best 30 to 50% of the budget. By default `minimize` and
        ``paropt optimize`` take 40%, and at most 200.
    sigma : float
        First standard deviation of CMA-ES, as a share of each range.
    population : int
        Evaluations per update of CMA-ES.
    keep_start : bool
        If the first phase finds no better region than that of the guess or the best earlier
        result, halve the steps there until a sample is better. The method ``auto`` sets this
        option.

    Raises
    ------
    ConfigError
        If Optuna or cmaes is not installed, or there are several objectives.
    """

    explore: int = 80
    sigma: float = 0.05
    population: int = 6
    keep_start: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.outputs > 1:
            raise ConfigError("'tpe-cmaes' is for one objective; use 'tpe'")
        self._check_population(self.population, 2)
        self._records: list[Record] = []  # of the first phase
        self._cma: Any = None
        self._suggested: dict[int, Rows] = {}  # by CMA-ES, as shares of the ranges
        self._finished: list[tuple[Rows, Record]] = []  # since its last update
        first = range(self.explore, self.explore + self.population)
        self._probes = Probes(self.space, first, self.sigma) if self.keep_start else None
        if self.keep_start:
            self._apart: set[int] = set()  # running, but not from the current distribution

    def start_from(self, row: Rows) -> None:
        """Note a guess for `keep_start`."""
        if self._probes:
            self._probes.guess = row

    def suggest(self, number: int) -> Rows:
        """Return the suggestion of TPE, or later a sample of CMA-ES."""
        if number < self.explore:
            return super().suggest(number)
        share = self._suggested[number] = self.__next(number, philox(self.seed, "trial", number))
        return self._row(share)

    def _draw(self, number: int, rng: np.random.Generator) -> Rows:
        if number < self.explore:
            return super()._draw(number, rng)
        return self._row(self.__next(number, rng))

    def __next(self, number: int, rng: np.random.Generator) -> Rows:
        """Return a probe of `keep_start`, or else a sample of CMA-ES."""
        if self._probes and (probe := self._probes.draw(number, rng)) is not None:
            self._apart.add(number)
            return probe
        return self._sample(rng)

    def _row(self, share: Rows) -> Rows:
        return self.space.lower + share * (self.space.upper - self.space.lower)

    def _sample(self, rng: np.random.Generator) -> Rows:
        """Return a sample of CMA-ES, as shares of the ranges."""
        low, span = self.space.lower, self.space.upper - self.space.lower
        if self._cma is None:
            probes = self._probes
            best = probes.best if probes else best_of(self._records)
            middle = (low + span / 2) if best is None else best.row
            if best is None and probes and probes.guess is not None:  # it is still running
                middle = probes.guess
            self._cma = self.__cma_at((middle - low) / span, self.sigma)
        self._cma.reseed_rng(int(rng.integers(2**32)))
        return np.asarray(self._cma.ask())

    def __cma_at(self, start: Rows, sigma: float) -> Any:
        try:
            from cmaes import CMA
        except ImportError:
            raise ConfigError(f"'tpe-cmaes' needs cmaes: {install_hint('cmaes')}") from None
        bounds = np.array([[0.0, 1.0]] * len(start))
        return CMA(start, sigma, bounds=bounds, population_size=self.population)

    def __takes_as_probe(self, probes: Probes, record: Record, share: Rows) -> bool:
        """Start CMA-ES anew at a probe that wins; return whether the record is no sample of it."""
        step = probes.note(record)
        # A resumed table of several ranks has samples of distributions that are not repeated.
        is_foreign = not self._is_same(self.space.snapped(self._row(share)), record.row)
        if record.number not in self._apart and not (probes.has_won and is_foreign):
            return False
        self._apart.discard(record.number)
        if step is not None:
            probes.has_won = True
            self._cma = self.__cma_at(probes.share(record.row), min(step, self.sigma))
            self._apart = {*self._suggested}
            self._finished = []
        return True

    def tell(self, record: Record) -> None:
        """Learn from an evaluation, also from one of an earlier run."""
        if record.number < self.explore:
            if self._probes:
                self._probes.note(record)
            self._records.append(record)
            super().tell(record)
            return
        if record.number not in self._suggested:
            self.suggest(record.number)
        share = self._suggested.pop(record.number)
        if self._probes and self.__takes_as_probe(self._probes, record, share):
            return
        if record.failed and len(self._suggested) >= self.population:
            return  # quick failures would fill whole generations before the others are back
        low, span = self.space.lower, self.space.upper - self.space.lower
        suggested = self.space.encode(self.space.decode(self._row(share)))
        if not self._is_same(suggested, record.row):  # of several ranks, or another `explore`
            share = (record.row - low) / span
        self._finished.append((share, record))
        if len(self._finished) == self.population:
            values = comparable([record for _, record in self._finished])
            self._cma.tell([(x, f) for (x, _), f in zip(self._finished, values, strict=True)])
            self._finished.clear()
