"""The next point to evaluate: the starting guess, then what the sampler suggests if it is new."""

import math
from collections.abc import Iterator, Sequence

import numpy as np

from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.problem import Problem, point_keys, rows_of
from paropt_hpc.metaheuristics.record import Record
from paropt_hpc.metaheuristics.samplers.sampler import Sampler
from paropt_hpc.metaheuristics.space import Rows

__all__ = ["Suggestions"]

_ATTEMPTS = 3  # further suggestions of the sampler, which may be slow, before random points
_DRAWS = 64  # random points at a time
_MAX_DRAWS = 5_000_000  # without a new point, after which the space counts as exhausted


class Suggestions:
    """Numbers the points of a sampler, and tells it their results; local.

    Parameters
    ----------
    sampler : Sampler
    problem : Problem
    numbers : iterator of int
        Of the evaluations that are left, ascending and endless.
    evaluations : int or None
        The budget: all numbers are below it.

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
        self._limit = min(own, evaluations or math.inf)
        self._seen: set[bytes] = set()
        self.exhausted = False
        self._see(rows_of(problem.earlier, self._space))
        if problem.guess is not None:
            sampler.start_from(problem.guess)
        if problem.earlier:
            sampler.learn_from([problem.columns.minimized(one) for one in problem.earlier])

    @property
    def spent(self) -> bool:
        """Whether there are no further points."""
        return self.exhausted or self._next >= self._limit

    def tell(self, records: Sequence[Record]) -> None:
        """Pass on evaluations that have ended."""
        if self._problem.distinct:
            self._see(rows_of(records, self._space))
        for record in records:
            self._sampler.tell(self._problem.columns.minimized(record))

    def take(self) -> tuple[int, Rows] | None:
        """Return a number and its row; None if `spent`, or if the sampler waits for results."""
        while not self.spent:
            number, row = self._next, self._problem.guess
            if number or row is None or not (self._offset or self._is_new(row)):
                row = self._sampler.suggest(number - self._offset)
            if row is None:
                break
            self._next = next(self._numbers)
            if not self._is_new(row):
                row = self._instead_of(number, row) if self._sampler.limit is None else None
            if row is not None:
                self._see(row[None])
                return number, row
        return None

    def _see(self, rows: Rows) -> None:
        if self._problem.distinct and len(rows):
            self._seen.update(point_keys(self._space, rows))
            self.exhausted |= len(self._seen) >= self._space.count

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
