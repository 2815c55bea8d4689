"""Calls of the user's functions on all ranks of a group.

The leader, the group's first rank, sends each task to its followers. After the call all exchange
their errors and signals, so that a point fails, is retried, or is the last one for all of them.
"""

import logging
import math
import os
import pickle
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, NoReturn, TypeVar

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.adaptive_timeout import HOW_TO_WAIT, AdaptiveTimeout
from paropt_hpc.comm.core.finalize import abort
from paropt_hpc.errors import CollectiveTimeout, RankFailed, is_on_every_rank, on_every_rank
from paropt_hpc.metaheuristics.objectives.evaluation import error_text
from paropt_hpc.metaheuristics.objectives.evaluation_number import Number, numbered, running_number
from paropt_hpc.metaheuristics.objectives.failure_log import Cause, trace_of
from paropt_hpc.metaheuristics.scipy_api.sigterm import deferring_sigterm
from paropt_hpc.metaheuristics.scipy_api.user_function import UserFunction
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.runs.signals import StopRequest, stop_signal

_log = logging.getLogger(__name__)
_T = TypeVar("_T")
_GRACE = 0.5  # seconds for the others to return, which makes an error an ordinary failure


class _Task(NamedTuple):
    """See `UserFunction.call_here`. It has rows, since not every point can be pickled."""

    constraint: int | None
    rows: Rows
    number: Number


class _Report(NamedTuple):
    cause: Cause | None
    signal: int


class GroupCalls:
    """One rank's part in its group's calls: the leader calls `lead`, and the others `follow`.

    `group` is not the solver's own communicator, so that their messages do not mix. `rank` is the
    number by which the user knows this rank.
    """

    def __init__(self, group: Communicator, function: UserFunction, rank: int) -> None:
        self._group = group
        self._function = function
        self._rank = rank
        # It learns nothing, since the leaders watch each other.
        self._patience = AdaptiveTimeout(group)
        self._request = StopRequest()  # of a follower
        self._longest = 0.0  # seconds of a call on the whole group

    def lead(self, search: Callable[[], _T]) -> _T:
        """Run a search whose calls the followers join, and send them its result or error."""
        if self._group.size == 1:
            return search()
        self._function.call_in_group = self._call
        try:
            result = search()
        except BaseException as error:
            self._from_leader(_portable(error))
            raise
        self._from_leader(result)
        return result

    def follow(self) -> Any:
        """Join the leader's calls; then return its result, or raise its error."""
        with self._request, self._aborting():
            while isinstance(message := self._from_leader(), _Task):
                self._evaluate(message)
        if isinstance(message, BaseException):
            raise message
        return message

    def _call(self, constraint: int | None, rows: Rows) -> Any:
        task = _Task(constraint, rows, running_number())
        with deferring_sigterm(), self._aborting():
            self._from_leader(task)
            value, error, reports = self._evaluate(task)
        if (number := max(report.signal for report in reports)) and not stop_signal():
            signal.raise_signal(number)
        if error is not None:
            raise error
        for report in reports:
            if report.cause is not None:
                raise RuntimeError(report.cause)
        return value

    def _evaluate(self, task: _Task) -> tuple[Any, BaseException | None, list[_Report]]:
        """Return this rank's value or error, and the reports of all ranks."""
        begun = time.perf_counter()
        try:
            with numbered(*task.number):
                value = self._function.call_here(task.constraint, task.rows)
        except (Exception, SystemExit) as error:
            return None, error, self._report_error(task, error)
        try:
            with self._patience.waiting():
                reports = self._report(None)
        except CollectiveTimeout:
            self._abort(
                f"rank {self._rank} has returned at x = {self._point(task)}, but the rest of its "
                f"group has not within {self._group.timeout:g} s; {HOW_TO_WAIT}"
            )
        self._longest = max(self._longest, time.perf_counter() - begun)
        return value, None, reports

    def _report_error(self, task: _Task, error: BaseException) -> list[_Report]:
        """Report an error; abort if the others stay in the solver, as nothing frees them."""
        trace = trace_of(error)
        fault = f"rank {self._rank} has failed at x = {self._point(task)} ({error_text(error)})"
        if isinstance(error, CollectiveTimeout | RankFailed):  # such as an Averager's
            self._abort(f"{fault}, which leaves its group unusable\n{trace}")
        # The others may also be computing, for as long as an evaluation takes.
        seconds = self._group.timeout + (0.0 if self._patience.chosen else self._longest)
        course = f"; the job ends unless it returns within {seconds:.0f} s" if seconds else ""
        text = f"{fault}, and its group may be waiting for it{course}\n{trace}"
        notice = threading.Timer(_GRACE, _log.error, ["%s", text])
        notice.start()
        try:
            with self._group.patience(seconds):
                return self._report(Cause(f"{error_text(error)}, on rank {self._rank}", trace))
        except CollectiveTimeout:
            notice.join()
            self._abort(
                f"{fault}, and its group has not returned within {seconds:.0f} s; let f raise on "
                "all ranks of the group, so that only the point fails"
            )
        finally:
            notice.cancel()

    def _point(self, task: _Task) -> str:
        return self._function.point_text(task.rows)

    def _report(self, cause: Cause | None) -> list[_Report]:
        if number := self._request.number:
            self._request.number = 0  # the leader gets each signal once
        return self._gathered(_Report(cause, number))

    def _from_leader(self, message: Any = None) -> Any:
        # A group may be idle for the whole search, and its leader has the timeouts.
        with self._group.patience(math.inf if self._group.rank else 0.0):
            return self._gathered(message)[0]

    def _gathered(self, own: Any) -> list[Any]:
        parts = self._group.allgather_bytes(np.frombuffer(pickle.dumps(own), np.uint8))
        return [pickle.loads(part.tobytes()) for part in parts]

    @contextmanager
    def _aborting(self) -> Iterator[None]:
        """End the job if this rank drops out of the block, as after a second Ctrl-C."""
        try:
            yield
        except BaseException as error:
            self._abort(f"rank {self._rank} has left its group: {error_text(error)}")

    def _abort(self, message: str) -> NoReturn:
        # `Communicator.abort` would begin with the rank within the group.
        print(message, file=sys.stderr, flush=True)
        abort(1)
        os._exit(1)  # MPICH may return from an abort


def _portable(error: BaseException) -> BaseException:
    """Return an error that survives pickling; that of a callback may not."""
    with suppress(Exception):
        pickle.loads(pickle.dumps(error))
        return error
    plain = RuntimeError(error_text(error))
    return on_every_rank(plain) if is_on_every_rank(error) else plain
