"""Finds ranks whose evaluations fail because of the rank, as with a full disk, not of the points.

An objective may fail in most of its space, and then every rank has long streaks of failures. So a
streak counts only if it is unlikely at the failure rate of the ranks that also succeed.
"""

import logging
from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import filterfalse, repeat

import numpy as np
from numpy.typing import ArrayLike

from paropt_hpc.comm.network.node_layout import ranks_text
from paropt_hpc.metaheuristics.objectives.evaluation import SKIPPED, Results
from paropt_hpc.metaheuristics.objectives.timeouts import feasible_successes

_log = logging.getLogger(__name__)
_MIN_STREAK = 5  # failures before a warning
_TURN = 4  # evaluations that the others finish for each point of a failing rank
_CHANCE = 0.01  # that bad luck alone gives any rank of a search such a streak
#: for each rank of a search, the user's ranks that evaluate with it; empty without groups
GROUPS: ContextVar[Sequence[Sequence[int]]] = ContextVar("groups", default=())


@dataclass
class _Streak:
    first_batch: int
    length: int = 0


class FailingRanks:
    """Counts the failures in a row of each rank, warns of a failing one, and excludes it.

    That happens after `limit` failures, if another rank has succeeded meanwhile; so never are all
    ranks `excluded`. `first` is the number that rank 0 of these ranks has in the whole search.
    """

    def __init__(self, limit: int, first: int = 0, *, warns: bool = True) -> None:
        self._limit = limit
        self._first = first
        self._warns = warns
        self.excluded: set[int] = set()
        self._named: set[int] = set()
        self._streaks: dict[int, _Streak] = {}
        self._suspects: set[int] = set()  # those with long streaks
        self._successes = 0
        self._passing_failures = 0  # those that a success of the same rank has followed
        self._batch = 0
        self._good_batch = 0  # the last one with a success
        self._good_ranks: set[int] = set()  # those that have succeeded in it
        self._finished = 0  # evaluations of the ranks that are not failing
        self._turns: dict[int, int] = {}  # that count at which each failing rank gets a point
        self._promising: set[int] = set()  # running ranks whose last point has not failed

    @property
    def suspects(self) -> set[int]:
        """The ranks that are excluded, or that may have to wait."""
        return self._suspects | self.excluded

    def must_wait(self, rank: int) -> bool:
        """Return whether a rank should get no point now; never for all ranks if none is running."""
        if rank in self._turns:
            return self._finished < self._turns[rank]
        # Quick failures could spend the budget before a slow success tells whose fault they are.
        is_exception = rank in self._suspects and len(self._promising) >= len(self._streaks)
        return is_exception and self._is_unlikely(self._streaks[rank], prior=1)

    def note_starts(self, ranks: Sequence[int]) -> None:
        """Count the points that an asynchronous search has handed out to these ranks."""
        self._promising.update(filterfalse(self._streaks.__contains__, ranks))
        if self._turns:
            self._turns |= dict.fromkeys(self._turns.keys() & ranks, self._finished + _TURN)

    def note_ends(self, ranks: Sequence[int]) -> None:
        """Count the ends of such points, whatever their results."""
        self._promising.difference_update(ranks)
        self._finished += len(ranks)
        if self._turns:
            self._finished -= sum(map(self._turns.__contains__, ranks))

    def add_successes(self, ranks: Sequence[int]) -> None:
        """Count a success of each of some ranks."""
        if self._streaks or self.excluded:
            self.add(zip(ranks, repeat(True)))
        else:
            self._successes += len(ranks)

    def add_rows(self, ranks: ArrayLike, counts: ArrayLike, results: Results) -> None:
        """Count results, of which each of some ranks has evaluated so many consecutive rows."""
        succeeded = feasible_successes(results)
        if not self._streaks and not results.status.any():
            self._successes += int(np.count_nonzero(succeeded))
            return
        tells = succeeded | ((results.status != 0) & (results.status != SKIPPED))
        owners = np.repeat(ranks, np.asarray(counts))[tells]
        self.add(zip(owners.tolist(), succeeded[tells].tolist(), strict=True))

    def add(self, batch: Iterable[tuple[int, bool]]) -> None:
        """Count evaluations that have ended together: their ranks, and whether they succeeded."""
        self._batch += 1
        good = set()
        for rank, has_succeeded in batch:
            if rank in self.excluded:
                continue
            if has_succeeded:
                good.add(rank)
                self._add_success(rank)
            else:
                self._add_failure(rank)
        if good:
            self._good_batch = self._batch
            self._good_ranks = good
        self._judge()

    def _add_success(self, rank: int) -> None:
        self._successes += 1
        self._turns.pop(rank, None)
        if streak := self._streaks.pop(rank, None):
            self._passing_failures += streak.length
            self._suspects.discard(rank)

    def _add_failure(self, rank: int) -> None:
        streak = self._streaks.setdefault(rank, _Streak(self._batch))
        streak.length += 1
        if streak.length >= min(_MIN_STREAK, self._limit):
            self._suspects.add(rank)

    def _judge(self) -> None:
        named, excluded = set(), set()
        for rank in self._suspects - self._good_ranks:
            streak = self._streaks[rank]
            if streak.first_batch > self._good_batch:
                continue  # the objective may now fail everywhere
            if streak.length >= self._limit and self._is_unlikely(streak, prior=0):
                excluded.add(rank)
                del self._streaks[rank]
            elif rank not in self._turns and self._is_unlikely(streak, prior=1):
                named.add(rank)
                self._turns[rank] = self._finished + _TURN
        named -= self._named
        self._named |= named
        self.excluded |= excluded
        self._suspects -= excluded
        self._warn(named, "will get no more points")
        self._warn(excluded, "now gets no more points,")

    def _is_unlikely(self, streak: _Streak, prior: int) -> bool:
        """Judge a streak, with `prior` assumed failures and successes against a hasty verdict."""
        failures = self._passing_failures + prior
        successes = self._successes + prior
        return successes * (failures / (failures + successes)) ** streak.length < _CHANCE

    def _warn(self, ranks: set[int], consequence: str) -> None:
        if not (ranks and self._warns):
            return
        numbers = [self._first + rank for rank in ranks]
        if groups := GROUPS.get():
            numbers = [member for number in numbers for member in groups[number]]
        _log.warning(
            "evaluations keep failing on rank %s while other ranks succeed; it %s after "
            "max_failures (%d) failures in a row; check its node",
            ranks_text(tuple(sorted(numbers))), consequence, self._limit,
        )  # fmt: skip
