"""Collects the calls for ``--profile``; prints at the end, after Ctrl-C, and at growing intervals.

A job that is stopped never reaches its end, and its main thread may be inside MPI for good. So a
thread prints. Python's wakeup descriptor tells it of Ctrl-C, which needs no signal handler.
"""

from __future__ import annotations

import _thread
import atexit
import os
import select
import signal
import sys
import time
from threading import RLock
from time import perf_counter
from typing import TYPE_CHECKING

from paropt_hpc.accel import profile_records
from paropt_hpc.accel.call_sites import call_site
from paropt_hpc.accel.notices import has_seen_world, is_alone, is_first_rank, notify
from paropt_hpc.accel.profile_records import Records, Route, Times, Totals, Volume
from paropt_hpc.accel.profile_report import table, verdict

if TYPE_CHECKING:
    from paropt_hpc.accel.profile_trials import Sum


FIRST_SECONDS = 60.0
_GROWTH = 2  # of the run's length from one report to the next
_GRACE_SECONDS = 1.0
_END = 0  # the number of no signal


class Call:
    """Measures one all-reduce."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self._totals = Totals(calls=1)
        self._route = profile_records.EXACT
        self._began = perf_counter()

    def exclude_setup(self, seconds: float) -> None:
        """Count some seconds of the call as those of setting up a communicator."""
        self._totals.setup = seconds

    def take(self, summed: Sum) -> None:
        """Compute a sum after a barrier, and after a trial if one is due; collective."""
        totals, comm = self._totals, summed.comm
        comm.barrier()
        arrived = perf_counter()
        trial = summed.prepare()
        (sent, skipped), began = summed.counters(), perf_counter()
        summed.run()
        seconds = perf_counter() - began
        all_sent, all_skipped = summed.counters()
        totals.sent = all_sent - sent
        volume, has_saved_bytes = summed.volume(totals.sent, all_skipped - skipped)
        if summed.kind.has_tolerance:
            self._route = profile_records.ROUNDED if has_saved_bytes else profile_records.NO_SAVING
        self._profile.record_sum(summed, seconds, volume, trial)
        totals.waiting = arrived - self._began - totals.setup
        totals.measuring = perf_counter() - arrived - seconds

    def end(self, nbytes: int | None, reason: str, edit: str = "") -> None:
        """Record the call; a `reason` says why it was left to the library."""
        totals = self._totals
        totals.seconds = perf_counter() - self._began - totals.setup - totals.measuring
        route = Route(f"library: {reason}", edit) if reason else self._route
        self._profile.record(route, nbytes, totals)


class Profile:
    """The communication of rank 0."""

    def __init__(self) -> None:
        self.records = Records()
        self._lock = RLock()  # a signal handler or a finalizer may communicate too
        self._began = perf_counter()

    def begin(self) -> Call:
        """Start to measure an all-reduce."""
        return Call(self)

    def record(self, route: Route, nbytes: int | None, totals: Totals) -> None:
        """Add the current call of the program to the table."""
        if is_first_rank():
            with self._lock:
                self.records.add(call_site(), route, nbytes, totals)

    def record_sum(self, summed: Sum, seconds: float, volume: Volume, trial: Times | None) -> None:
        """Keep the time and bytes of a sum that was taken, and of its trial, for the verdict."""
        with self._lock:
            sums = self.records.sums[summed.kind]
            sums.seconds += seconds
            sums.volume = Volume.total([sums.volume, volume])
            if trial:
                sums.trials.append(trial)
                sums.tried = Volume.total([sums.tried, volume.scaled_to(summed.tried_bytes)])

    def report(self, prefix: str = "") -> None:
        """Print the table and the verdict on rank 0."""
        with self._lock:
            elapsed, whole = perf_counter() - self._began, self.records.whole()
            # The trials of several threads may overlap, and so add up to more than the run.
            run = max(elapsed - whole.measuring, min(elapsed, whole.seconds))
            lines = table(self.records, run)
            if not is_alone():
                lines += verdict(self.records, run)
        notify(prefix + "\n".join(lines))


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
