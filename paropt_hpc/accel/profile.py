"""Collects the calls for ``--profile``. Printing needs no message, nor a running MPI."""

from __future__ import annotations

from threading import RLock
from time import perf_counter
from typing import TYPE_CHECKING

from paropt_hpc.accel.call_sites import call_site
from paropt_hpc.accel.notices import is_alone, is_first_rank, notify
from paropt_hpc.accel.records import (
    EXACT,
    NO_SAVING,
    ROUNDED,
    Kind,
    Records,
    Route,
    Times,
    Totals,
    Volume,
)
from paropt_hpc.accel.table import table
from paropt_hpc.accel.verdict import verdict

if TYPE_CHECKING:
    from paropt_hpc.accel.trials import Sum


class Call:
    """Measures one all-reduce."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self._totals = Totals(calls=1)
        self._route = EXACT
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
            self._route = ROUNDED if has_saved_bytes else NO_SAVING
        self._profile.record_sum(summed.kind, seconds, volume)
        if trial:
            self._profile.record_trial(summed.kind, trial, volume.scaled_to(summed.tried_bytes))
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

    def record_sum(self, kind: Kind, seconds: float, volume: Volume) -> None:
        """Keep the time and the bytes of a sum that was taken, for the verdict."""
        with self._lock:
            sums = self.records.sums[kind]
            sums.seconds += seconds
            sums.volume = Volume.total([sums.volume, volume])

    def record_trial(self, kind: Kind, trial: Times, volume: Volume) -> None:
        """Keep those of a trial."""
        with self._lock:
            sums = self.records.sums[kind]
            sums.trials.append(trial)
            sums.tried = Volume.total([sums.tried, volume])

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
