"""Wait for other ranks by polling, at growing intervals, and with further checks in a long wait.

An MPI library moves bytes only while it is called, so a rank cannot block. It yields the core
between polls until nothing has moved for some milliseconds. Then it sleeps for a small share of the
time since, up to 2 ms. So a long wait uses almost no processor time. Native waits follow this rule;
``csrc/collectives/transport/waiting.cpp`` explains the constants.
"""

import logging
import math
import os
import resource
import sys
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Protocol, TypeVar

from paropt_hpc._util.stopwatch import Stopwatch
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.gpu_context import in_gpu_context
from paropt_hpc.errors import CollectiveTimeout

_log = logging.getLogger(__name__)

_PAUSE = 5.0  # seconds without a look after which a wait counts as ended
#: Called repeatedly in the long waits of all communicators, with a value that differs from one wait
#: to the next. Time in which it blocks does not count towards the timeout, like a suspension.
ON_LOOK: ContextVar[Callable[[object], None] | None] = ContextVar("ON_LOOK", default=None)

_T = TypeVar("_T")
_EAGER = 100  # polls before the first look at the clock
_AWAKE, _LOOK_SECONDS = 6e-3, 2e-3
_SLEEP_SHARE, _MAX_SLEEP = 1 / 32, 2e-3
_BRIEF_SLEEP = 2e-5
_EARNED, _MIN_WORK, _MAX_WORK, _MAX_IDLE_POLLS = 16, 5e-7, 2e-4, 5
_SECONDS_PER_BYTE, _MAX_IN_ADVANCE = 1e-9, 0.04
_POLLS_PER_FALL = 100
_RUN = 240
_UNUSED_TAG = int(Tag.UNUSED)


class LongWaits:
    """Logs one warning for each wait that lasts `seconds`."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._wait: object = None
        self._due = math.inf
        self._looked = -math.inf

    def look(self, wait: object, missing: Callable[[], str]) -> None:
        """Note that a wait goes on; `wait` is any value that differs from one wait to the next."""
        now = time.monotonic()
        if wait != self._wait or now - self._looked > _PAUSE:
            self._wait, self._due = wait, now + self._seconds
        self._looked = now
        if now >= self._due:
            self._due = math.inf
            _log.warning("paropt: still waiting after %g s: %s", self._seconds, missing())


class _IdlePolls:
    """Estimates the duration of a poll that finds no work."""

    seconds = 2e-5
    first = 500 * _POLLS_PER_FALL
    run = 0

    def include(self, seconds: float) -> float:
        """Take a poll into the estimate; return its excess over twice an idle one."""
        known, weight = self.seconds, min(seconds, _MAX_SLEEP)  # the job may have been suspended
        if self.first <= 0 and self._has_settled_too_high(seconds < known / 2):
            self.seconds = seconds
        elif seconds > known:
            self.first -= 1
            self.seconds = known * (1 + 2 * weight)
        else:
            self.first -= _POLLS_PER_FALL
            self.seconds = known * (0.98 if self.first > 0 else 1 / (1 + 40 * weight))
        return seconds - 2 * known

    def _has_settled_too_high(self, is_far_shorter: bool) -> bool:
        if self.run == _RUN:
            return False
        self.run = self.run + 1 if is_far_shorter else 0
        return self.run == _RUN


_idle_polls = _IdlePolls()


class Testable(Protocol):
    """An MPI request, or an object with the same method."""

    def Test(self) -> bool:
        """Return whether it is done."""
        ...


class Background:
    """The `idle` of a thread that swaps beside the training, with which it waits natively.

    Until the training waits for it, the thread polls once in `interval` seconds and no timeout
    runs. `resting` is set whenever it leaves the core to the training.
    """

    def __init__(self, interval: float, module: Any) -> None:
        self.interval, self.bell = interval, module and module.Doorbell()
        self.awaited, self.resting = threading.Event(), threading.Event()

    def set(self, awaited: bool) -> None:
        """Say whether the training waits."""
        self.awaited.set() if awaited else self.awaited.clear()
        if self.bell:
            self.bell.set(awaited)

    def __call__(self) -> bool:
        """Sleep for an interval; return whether the training still computes."""
        self.resting.set()
        return not self.awaited.wait(self.interval)


def poll(
    ask: Callable[[], _T],
    seconds: float = math.inf,
    look: Callable[[], None] | None = None,
    nbytes: int = 0,
    max_sleep: float = _MAX_SLEEP,
    alert_seconds: float = 0.0,
) -> _T | None:
    """Call `ask` until its result is true, and return it; None after `seconds`.

    With 0 seconds it asks once. Time in which the job is suspended does not count. Long waits call
    `look` repeatedly, which raises to end them, for instance if a rank has failed. `nbytes` is the
    length of the awaited message, if it is known. No sleep exceeds `max_sleep` seconds, nor 20
    microseconds during the first `alert_seconds`.
    """
    for _ in range(_EAGER if seconds else 1):
        if answer := ask():
            return answer
    most = _AWAKE + min(_SECONDS_PER_BYTE * nbytes, _MAX_IN_ADVANCE)
    stopwatch, awake, before, looked, moved = Stopwatch(), most, 0.0, 0.0, 0.0
    while (waited := stopwatch.read()) < seconds:
        if waited >= looked + _LOOK_SECONDS:
            looked = waited
            if look is not None:
                look()
            elif on_look := ON_LOOK.get():
                on_look(stopwatch)
        work = drive_mpi()
        awake = max(0.0, awake - min(waited - before, _MAX_SLEEP))
        awake, before = min(most, awake + _EARNED * work), waited
        if work and awake >= _AWAKE / 2:
            moved = waited
        if awake:
            os.sched_yield()
        else:
            longest = _BRIEF_SLEEP if waited < alert_seconds else max_sleep
            time.sleep(min(_SLEEP_SHARE * (waited - moved), longest))
        if answer := ask():
            return answer
    return None


def drive_mpi() -> float:
    """Call MPI, if it is running, for a moment or until it is idle; return the seconds of work."""
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi is None or not mpi.Is_initialized() or mpi.Is_finalized():
        return 0.0
    if mpi.Query_thread() < mpi.THREAD_SERIALIZED and not mpi.Is_thread_main():
        return 0.0
    return in_gpu_context(_probe_while_busy, mpi.COMM_WORLD)


def _probe_while_busy(world: Any) -> float:
    probe, rank, clock = world.Iprobe, world.rank, time.perf_counter
    work, idle, switches = 0.0, 0, _context_switches()
    excess = suspected = 0.0
    probe(rank, _UNUSED_TAG)  # not timed: after a sleep the caches are cold
    while idle < _MAX_IDLE_POLLS and work < _MAX_WORK:
        begun = clock()
        probe(rank, _UNUSED_TAG)
        seconds = clock() - begun
        excess = max(0.0, excess + _idle_polls.include(seconds))
        suspected = suspected + seconds if excess else 0.0
        if excess < _MIN_WORK:
            idle += 1
        elif work or _context_switches() == switches:
            idle, work = 0, work + suspected
            excess = suspected = 0.0
        else:
            break
    return work


def _context_switches() -> int:
    usage = resource.getrusage(getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF))
    return usage.ru_nvcsw + usage.ru_nivcsw


def wait_until(
    done: Callable[[], object], timeout: float, fault: str, look: Callable[[], None] | None = None
) -> None:
    """Poll until `done`, or raise CollectiveTimeout after `timeout` seconds; 0 for no limit.

    `fault` begins the text of the error, for instance "rank 3 did not send".
    """
    if not poll(done, timeout or math.inf, look):
        raise CollectiveTimeout(
            f"{fault} within {timeout:g} s; raise PAROPT_TIMEOUT if it is only slow"
        )
