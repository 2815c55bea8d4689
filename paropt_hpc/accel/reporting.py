"""When ``--profile`` prints: at the end, after Ctrl-C, and at growing intervals before.

A job that is stopped never reaches its end, and its main thread may be inside MPI for good. So
a thread prints. Python's wakeup descriptor tells it of Ctrl-C, which needs no signal handler.
"""

import _thread
import atexit
import os
import select
import signal
import sys
import time

from paropt_hpc.accel.notices import has_seen_world, is_first_rank
from paropt_hpc.accel.profile import Profile

FIRST_SECONDS = 60.0
_GROWTH = 2  # of the run's length from one report to the next
_GRACE_SECONDS = 1.0
_END = 0  # the number of no signal


class Reporter:
    """Prints a profile while the program runs, and at its end."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self._pid = os.getpid()
        self._signals, self._wakeup = os.pipe()
        self._running = _thread.allocate_lock()
        self._is_interrupted = self._has_printed_interrupt = False

    def start(self) -> None:
        """Begin to watch the clock and the signals; on the main thread."""
        os.set_blocking(self._wakeup, False)
        signal.set_wakeup_fd(self._wakeup, warn_on_full_buffer=False)
        os.register_at_fork(after_in_child=self._leave_child)
        self._running.acquire()
        # Unknown to `threading`, since a program may join all threads that it lists.
        _thread.start_new_thread(self._watch, ())
        atexit.register(self._finish)

    def _watch(self) -> None:
        began, due = time.monotonic(), FIRST_SECONDS
        try:
            while (number := self._next_signal(began + due)) != _END:
                if number is None:
                    self._print_so_far()
                    due = _GROWTH * (time.monotonic() - began)
                elif number == signal.SIGINT:
                    self._is_interrupted = True
                    self._has_printed_interrupt = self._print_so_far()
        finally:
            self._running.release()

    def _next_signal(self, deadline: float) -> int | None:
        seconds = max(0.0, deadline - time.monotonic())
        is_ready = select.select([self._signals], [], [], seconds)[0]
        return os.read(self._signals, 1)[0] if is_ready else None

    def _print_so_far(self) -> bool:
        """Return whether it has. Until the rank is known, this thread would have to call MPI."""
        if prints := has_seen_world() and is_first_rank():
            self._profile.report("so far, ")
        return prints

    def _finish(self) -> None:
        if os.getpid() != self._pid:
            return
        os.write(self._wakeup, bytes([_END]))
        self._running.acquire()
        ends_by_interrupt = isinstance(getattr(sys, "last_value", None), KeyboardInterrupt)
        if is_first_rank() and not (ends_by_interrupt and self._has_printed_interrupt):
            self._profile.report()
        elif self._is_interrupted and not is_first_rank():
            time.sleep(_GRACE_SECONDS)  # this rank's abort would end rank 0 before it has printed

    def _leave_child(self) -> None:
        if (other := signal.set_wakeup_fd(-1)) != self._wakeup:
            signal.set_wakeup_fd(other)
