"""Timeouts for user code whose duration is not known in advance."""

import math
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TypeVar, cast

from paropt_hpc.comm.communicator import DEFAULT_TIMEOUT, Communicator
from paropt_hpc.errors import CollectiveTimeout

HOW_TO_WAIT = "if it is only slow, set PAROPT_TIMEOUT to the seconds to wait, 0 for no limit"
_T = TypeVar("_T")
_TIMES = 20  # timeout as a multiple of the longest piece of work so far


class AdaptiveTimeout:
    """Adapts the timeout to the duration of finished work.

    An evaluation may take hours, longer than the default timeout. There is no limit until the first
    piece of work has finished. Then the limit is 20 times the longest one, and at least the default
    timeout beyond the work's own time limit. A timeout set by the user, for instance by
    ``PAROPT_TIMEOUT``, takes precedence.
    """

    _allowed = 0.0

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._longest = 0.0

    @property
    def chosen(self) -> bool:
        """Whether the user has set the timeout."""
        # The default is a sentinel: a user may ask for the same number of seconds.
        return self._comm.timeout is not DEFAULT_TIMEOUT

    @property
    def seconds(self) -> float:
        """The timeout in seconds; infinite for no limit."""
        if self.chosen:
            return self._comm.timeout or math.inf
        if not self._longest:
            return math.inf
        return max(DEFAULT_TIMEOUT + self._allowed, _TIMES * self._longest)

    def allow(self, seconds: float) -> None:
        """Set how long the awaited work may take by its own time limits; 0 if it has none."""
        self._allowed = seconds

    def learn(self, seconds: float) -> None:
        """Record the duration of a piece of work that was not cut short; 0 changes nothing."""
        self._longest = max(self._longest, seconds)

    def waiting(self) -> AbstractContextManager[None]:
        """Return a context in which collectives have this timeout."""
        seconds = self.seconds
        return nullcontext() if seconds <= self._comm.timeout else self._comm.patience(seconds)

    def raise_on_all_ranks(self, work: Callable[[], _T], *, learns: bool = True) -> _T:
        """Call `work` on every rank, with this timeout; if it fails on one, raise on all.

        If it `learns`, the duration on this rank stands for that on the others.
        """
        error, result, begun = None, None, time.perf_counter()
        try:
            result = work()
        except CollectiveTimeout:
            raise  # a rank is gone: do not wait for all
        except Exception as caught:
            error = caught
        if learns:
            self.learn(time.perf_counter() - begun)
        with self.waiting(), self._comm.raise_on_all_ranks():
            if error is not None:
                raise error
        return cast("_T", result)
