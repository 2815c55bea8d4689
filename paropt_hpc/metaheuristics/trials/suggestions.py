"""The next points to evaluate: the starting guess, then what the sampler suggests if it is new."""

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import NamedTuple

import numpy as np

from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.algorithms.plateaus import contracted, on_plateau
from paropt_hpc.metaheuristics.history.record import Record, best_of
from paropt_hpc.metaheuristics.problem import Problem, rows_of, surplus
from paropt_hpc.metaheuristics.samplers.sampler import Sampler, as_bytes
from paropt_hpc.metaheuristics.space import Rows

_ATTEMPTS = 3  # further suggestions of the sampler, which may be slow, before random points
_DRAWS = 64  # random points at a time
_MAX_DRAWS = 5_000_000  # without a new point, after which the space counts as exhausted
_NEARER, _FARTHER = 0.8, 1.5  # after a point on a plateau and off it: a third is off it in the end
_NEAR = 0.5  # so that a few failures change nothing
_AHEAD = 1024  # numbers of evaluations that are listed at a time
_FEW = 4  # running evaluations, beyond which each moves the region less: its effect shows later


class Points(NamedTuple):
    """Evaluations to start."""

    numbers: list[int]
    #: the bytes of each row, as it was suggested
    rows: list[bytes]
    #: shape (len(numbers), dimension): the rows as the table has them
    snapped: Rows


def _keys(snapped: Rows) -> list[int]:
    """Return a hash of each point, which holds in this process only."""
    return [*map(hash, as_bytes(snapped + 0.0))]  # without -0.0


class _TrustRegion:
    """Keeps the points near the best one while most of them fail or return the same penalty."""

    def __init__(self, problem: Problem) -> None:
        self._space, self._length = problem.columns.space, 1.0
        self._is_needed = problem.columns.outputs == 1  # several objectives have no best point
        self._best = best_of([*map(problem.columns.minimized, problem.earlier)])
        self._worst = [-math.inf, 0.0]  # value and violation

    def tell(self, records: Sequence[Record], running: int) -> None:
        """Shrink or widen the region by minimized records."""
        power = _FEW / max(_FEW, running)
        nearer, farther = _NEARER**power, _FARTHER**power
        best = self._best and [*self._best.values, 0.0][:2]
        for record in records if self._is_needed else ():
            if record.status:
                self._length *= nearer if best and record.failed else 1.0
                continue
            own = [*record.values, 0.0][:2]
            if not best or own[::-1] <= best[::-1]:
                self._best, best = best_of([record, self._best or record]), own
            factor = nearer if self._is_penalty(own, best) else farther
            self._length = min(1.0, self._length * factor)
            if own[::-1] > self._worst[::-1]:
                self._worst = own

    def _is_penalty(self, own: list[float], best: list[float]) -> bool:
        if not (own[1] or self._worst[1]) and own[0] - best[0] < self._worst[0] - own[0]:
            return False  # the usual case, for which arrays would cost as much as the sampler
        f, violation = np.array([self._worst, own]).T
        return bool(on_plateau(f, violation, best[0], best[1])[1])

    def pulled(self, rows: Rows) -> Rows:
        """Return suggestions within the region."""
        if self._best is None or self._length >= _NEAR:
            return rows
        return contracted(self._space, rows, self._best.row, self._length)


class Suggestions:
    """Numbers the points of a sampler, and tells it their results; local.

    The `numbers` of the evaluations that are left ascend without end. All that it uses are below
    the budget of `evaluations`, but for the points that the problem rejects.
    """

    def __init__(
        self, sampler: Sampler, problem: Problem, numbers: Iterator[int], evaluations: int | None
    ) -> None:
        self._sampler, self._problem, self._space = sampler, problem, sampler.space
        self._later, self._numbers = numbers, [*islice(numbers, _AHEAD)]
        # A finite list, such as a grid, loses no point to the guess.
        self._offset = int(sampler.limit is not None and problem.guess is not None)
        own = math.inf if sampler.limit is None else sampler.limit + self._offset
        self._limit, self._evaluations, self._rejected = own, evaluations or math.inf, 0
        self._end = min(own, self._evaluations)  # of the numbers
        self._seen: dict[int, None] = {}  # the oldest first
        self.exhausted = False  # whether all points of the space have been handed out
        self._is_maximized = bool((problem.columns.signs < 0).any())
        has_start = problem.guess is not None or problem.earlier
        self._region = _TrustRegion(problem) if has_start and sampler.follows_start else None
        self.exclude(problem.earlier)
        if problem.guess is not None:
            sampler.start_from(problem.guess)
        if problem.earlier:
            sampler.learn_from([problem.columns.minimized(one) for one in problem.earlier])

    @property
    def spent(self) -> bool:
        """Whether there are no further points."""
        is_over = self.exhausted or self._rejected >= self._problem.max_rejected
        return is_over or self._numbers[0] >= self._end

    def exclude(self, records: Sequence[Record]) -> None:
        """Note evaluations that `take` has not handed out, so that they are not repeated."""
        if self._problem.distinct and records:
            self._see(_keys(self._space.snapped(rows_of(records, self._space))))

    def tell(self, records: Sequence[Record], running: int = 0) -> None:
        """Pass on evaluations that have ended, while some others are running."""
        problem = self._problem
        if rejected := problem.count_rejected(records):
            self._rejected += rejected
            self._end = min(self._limit, self._evaluations + self._rejected)
        if count := surplus(self._space, len(self._seen), problem.max_known):
            self._seen = dict.fromkeys(islice(self._seen, count, None))
        if self._is_maximized:
            records = [*map(problem.columns.minimized, records)]
        self._sampler.tell_batch(records)
        if self._region is not None:
            self._region.tell(records, running)

    def take(self, count: int) -> Points:
        """Return up to `count` points; none if `spent`, or if the sampler waits for results."""
        while not self.spent:
            numbers = self._numbers
            if len(numbers) <= count:
                numbers += islice(self._later, count + _AHEAD)
            rows, snapped = self._suggested(numbers[: bisect_left(numbers, self._end, 0, count)])
            if not (contents := as_bytes(rows)):
                break
            points = Points(numbers[: len(contents)], contents, snapped)
            del numbers[: len(contents)]
            if not self._problem.distinct:
                return points
            keys = [*map(hash, contents)] if snapped is rows else _keys(snapped)
            if self._seen.keys().isdisjoint(keys) and len({*keys}) == len(keys):
                self._see(keys)
                return points
            if (points := self._new_among(points.numbers, rows, keys)).numbers:
                return points
        return Points([], [], np.empty((0, self._space.dimension)))

    def _suggested(self, numbers: list[int]) -> tuple[Rows, Rows]:
        """Return rows for the first of some numbers, as `Sampler.suggest_batch` does."""
        guess = self._problem.guess
        if not numbers[0] and guess is not None and (self._offset or self._is_new(guess)):
            rows = np.array([guess], np.float64)
            return rows, self._space.snapped(rows)
        if self._offset:
            numbers = [number - self._offset for number in numbers]
        rows, snapped = self._sampler.suggest_batch(numbers)
        if self._region is None or (pulled := self._region.pulled(rows)) is rows:
            return rows, snapped
        return pulled, self._space.snapped(pulled)

    def _new_among(self, numbers: list[int], rows: Rows, keys: list[int]) -> Points:
        """Mark points as handed out; replace those that are known, or leave them out."""
        found: dict[int, Rows] = {}
        for number, row, key in zip(numbers, rows, keys, strict=True):
            if key not in self._seen:
                found[number] = row
                self._see([key])
            elif self._sampler.limit is None and not self.exhausted:
                other = self._instead_of(number, row)
                if other is not None:
                    found[number] = other
                    self._see(_keys(self._space.snapped(other[None])))
        kept = np.array([*found.values()], np.float64).reshape(-1, self._space.dimension)
        return Points([*found], as_bytes(kept), self._space.snapped(kept))

    def _see(self, keys: list[int]) -> None:
        self._seen.update(dict.fromkeys(keys))
        self.exhausted |= len(self._seen) >= self._space.count

    def _is_new(self, row: Rows) -> bool:
        return not self._seen or _keys(self._space.snapped(row[None]))[0] not in self._seen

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
            for row, key in zip(rows, _keys(space.snapped(rows)), strict=True):
                if key not in self._seen:
                    return row
        self.exhausted = True
        return None
