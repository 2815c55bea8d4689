"""Decides when failures end an asynchronous search.

A failure is often quicker than a success, so many may arrive in a row although the objective works.
They count only once no evaluation is left that could still succeed.
"""

from operator import attrgetter

import numpy as np

from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.infeasible_points import NOT_FINITE
from paropt_hpc.metaheuristics.objectives.evaluation import Results, Status, Tally
from paropt_hpc.metaheuristics.objectives.failure_log import FAILURE_LOG

_STATUS = attrgetter("status")


class Failures:
    """Feeds a tally, and holds back the failures that would exhaust it too early.

    After `first` failures without any success, the running evaluations are awaited. See
    `Columns.skips` for `skips`.
    """

    def __init__(self, tally: Tally, first: float, *, skips: bool) -> None:
        self._tally, self._tolerated = tally, min(first, tally.limit)
        self._skips = skips
        self._in_a_row = 0
        self._failed_calls = 0  # those of them that are not a constraint's
        self._held: list[Record] = []
        #: whether the tally is exhausted
        self.are_too_many = False

    @property
    def pauses(self) -> bool:
        """Whether no evaluation should start before a running one has succeeded, or all failed."""
        return bool(self._held)

    def add(self, records: list[Record], running: int) -> None:
        """Count evaluations, beside which some others are still running."""
        log = FAILURE_LOG.get()
        if (
            any(map(_STATUS, records))
            or (self._skips and self._in_a_row)
            or (log and log.detects_outputs)
        ):
            for later, record in enumerate(records, 1 - len(records)):
                self._add_one(record, running - later)
            self.are_too_many = self._tally.exhausted
        else:
            self._add_successes(len(records))

    def _add_successes(self, count: int) -> None:
        self._tally.add_successes(count)
        self._in_a_row = self._failed_calls = 0
        self._tolerated, self._held = self._tally.limit, []

    def _add_one(self, record: Record, running: int) -> None:
        log = FAILURE_LOG.get()
        if record.failed:
            self._in_a_row += 1
            self._failed_calls += record.cause != NOT_FINITE
            self._held.append(record)
        elif self._skips and any(record.values[-1:]):
            self._in_a_row = self._failed_calls
            self._count(record)
        else:
            if log and not (log.is_constrained and any(record.values[-1:])):
                log.detects_outputs = False  # the point is feasible
            self._add_successes(1)
        if log:  # also from a failure that is held back
            log.outputs = log.outputs or getattr(record.cause, "numbers", 0)
        if not running or self._in_a_row < self._tolerated or record.status == Status.FATAL:
            for held in self._held:
                self._count(held)
            self._held = []

    def _count(self, record: Record) -> None:
        """Pass a failure or an infeasible point to the tally."""
        status = np.array([record.status], np.uint8)
        texts = {0: record.cause} if record.failed else {}
        violation = None if record.failed else np.array(record.values[-1:])
        infeasible = np.array([not record.failed or record.cause == NOT_FINITE])
        results = Results(np.zeros(1), status, texts, record.seconds, violation=violation)
        self._tally.add(results, infeasible if self._skips else None)
