"""The next point to evaluate: the starting guess, then what the sampler suggests if it is new."""

import math
from collections.abc import Iterator, Sequence
from itertools import islice

import numpy as np

from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.algorithms.plateaus import contracted, on_plateau
from paropt_hpc.metaheuristics.problem import Problem, point_keys, rows_of, surplus
from paropt_hpc.metaheuristics.record import Record
from paropt_hpc.metaheuristics.samplers.sampler import Sampler
from paropt_hpc.metaheuristics.space import Rows

__all__ = ["Suggestions"]

_ATTEMPTS = 3  # further suggestions of the sampler, which may be slow, before random points
_DRAWS = 64  # random points at a time
_MAX_DRAWS = 5_000_000  # without a new point, after which the space counts as exhausted
_NEARER, _FARTHER = 0.8, 1.5  # after a point on a plateau and off it: a third is off it in the end
_NEAR = 0.5  # so that a few failures change nothing
_FEW = 4  # running evaluations, beyond which each moves the leash less: its effect shows later


class _Leash:
    """Keeps the points near the best one while most of them fail or return the same penalty."""

    def __init__(self, problem: Problem) -> None:
        self._columns, self._length = problem.columns, 1.0
        self._best = problem.columns.best(problem.earlier)
        self._worst = [-math.inf, 0.0]  # value and violation

    def tell(self, record: Record, running: int) -> None:
        """Shorten or lengthen the leash."""
        self._best = self._columns.best([record, *filter(None, [self._best])])
        if self._best is None or not (record.failed or record.values):
            return
        best, own = ([*self._columns.minimized(one).values, 0.0] for one in (self._best, record))
        lost = record.failed or self._is_penalty(own[:2], best[:2])
        factor = (_NEARER if lost else _FARTHER) ** (_FEW / max(_FEW, running))
        self._length = min(1.0, self._length * factor)
        if record.values and own[1::-1] > self._worst[::-1]:
            self._worst = own[:2]

    def _is_penalty(self, own: list[float], best: list[float]) -> bool:
        if not (own[1] or self._worst[1]) and own[0] - best[0] < self._worst[0] - own[0]:
            return False  # the usual case, for which arrays would cost as much as the sampler
        f, violation = np.array([self._worst, own]).T
        return bool(on_plateau(f, violation, best[0], best[1])[1])

    def pulled(self, row: Rows) -> Rows:
        """Return a suggestion within the leash."""
        if self._best is None or self._length >= _NEAR:
            return row
        return contracted(self._columns.space, row, self._best.row, self._length)


class Suggestions:
    """Numbers the points of a sampler, and tells it their results; local.

    Parameters
    ----------
    sampler : Sampler
    problem : Problem
    numbers : iterator of int
        Of the evaluations that are left, ascending and endless.
    evaluations : int or None
        The budget: all numbers are below it, but for the points that the problem rejects.

    Attributes
    ----------
    exhausted : bool
        Whether all points of the space have been handed out.
    """

    def __init__(
        self, sampler: Sampler, problem: Problem, numbers: Iterator[int], evaluations: int | None
    ) -> None:
        self._sampler, self._problem, self._space = sampler, problem, sampler.space
        self._numbers, self._next = numbers, next(numbers)
        # A finite list, such as a grid, loses no point to the guess.
        self._offset = int(sampler.limit is not None and problem.guess is not None)
        own = math.inf if sampler.limit is None else sampler.limit + self._offset
        self._limit, self._evaluations, self._rejected = own, evaluations or math.inf, 0
        self._seen: dict[bytes, None] = {}  # the oldest first
        self.exhausted = False
        has_start = problem.guess is not None or problem.earlier
        self._leash = _Leash(problem) if has_start and sampler.follows_start else None
        self._see(rows_of(problem.earlier, self._space))
        if problem.guess is not None:
            sampler.start_from(problem.guess)
        if problem.earlier:
            sampler.learn_from([problem.columns.minimized(one) for one in problem.earlier])

    @property
    def spent(self) -> bool:
        """Whether there are no further points."""
        limit = min(self._limit, self._evaluations + self._rejected)
        return self.exhausted or self._next >= limit or self._rejected >= self._problem.max_rejected

    def tell(self, records: Sequence[Record], running: int = 0) -> None:
        """Pass on evaluations that have ended, while some others are running."""
        self._rejected += self._problem.count_rejected(records)
        if self._problem.distinct:
            self._see(rows_of(records, self._space))
            if count := surplus(self._space, len(self._seen), self._problem.max_known):
                self._seen = dict.fromkeys(islice(self._seen, count, None))
        for record in records:
            self._sampler.tell(self._problem.columns.minimized(record))
            if self._leash is not None:
                self._leash.tell(record, running)

    def take(self) -> tuple[int, Rows] | None:
        """Return a number and its row; None if `spent`, or if the sampler waits for results."""
        while not self.spent:
            number, row = self._next, self._problem.guess
            if number or row is None or not (self._offset or self._is_new(row)):
                row = self._sampler.suggest(number - self._offset)
            if row is None:
                break
            if self._leash is not None and row is not self._problem.guess:
                row = self._leash.pulled(row)
            self._next = next(self._numbers)
            if self._claim(row):
                return number, row
            if self._sampler.limit is None and (row := self._instead_of(number, row)) is not None:
                self._see(row[None])
                return number, row
        return None

    def _see(self, rows: Rows) -> None:
        if self._problem.distinct and len(rows):
            self._seen.update(dict.fromkeys(point_keys(self._space, rows)))
            self.exhausted |= len(self._seen) >= self._space.count

    def _claim(self, row: Rows) -> bool:
        """Mark a point as handed out; return whether it may be evaluated."""
        known = len(self._seen)
        self._see(row[None])
        return len(self._seen) > known or not self._problem.distinct

    def _is_new(self, row: Rows) -> bool:
        return not self._seen or point_keys(self._space, row[None])[0] not in self._seen

    def _instead_of(self, number: int, known: Rows) -> Rows | None:
        """Return another suggestion, or a new point near a known one."""
        for attempt in range(1, _ATTEMPTS + 1):
            if self._is_new(row := self._sampler.suggest_again(number, attempt)):
                return row
        space, rng = self._space, philox(self._sampler.seed, "new point", number)
        for drawn in range(0, _MAX_DRAWS, _DRAWS):
            rows = space.sample(_DRAWS, rng)
            if not drawn:  # first the neighbours, from near to far
                rows = known + (rows - known) * np.geomspace(0.02, 1, _DRAWS)[:, None]
            for row, key in zip(rows, point_keys(space, rows), strict=True):
                if key not in self._seen:
                    return row
        self.exhausted = True
        return None
