"""What makes a loop save or stop, the clock or a signal, and how the ranks agree on the step."""

import time
from contextlib import ExitStack
from typing import Any, cast

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.native_endpoint import abandoned
from paropt_hpc.comm.gossip.neighbor_exchange import OpenTransfer
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import StopRequest, startup_markers
from paropt_hpc.runs.async_maximum import AsyncMaximum
from paropt_hpc.runs.worker_processes import WORKERS

CONTINUE, SAVE, STOP = range(3)  # the largest proposal wins

_STRIDE, _MAX_LAG = 4, 28  # steps; together the most from a signal to the stop
_LAG_SECONDS = 2.0
_LONG_STEP = 10.0  # seconds; one more such step could outlast the grace time of a preemption


class Vote:
    """Decides in the same step, by a blocking reduction."""

    def __init__(self, comm: Communicator) -> None:
        self._comm, self._buffer = comm, np.zeros(1, np.float32)

    def decide(self, proposal: int) -> int:
        """Return what all ranks do in this step; collective."""
        self._buffer[0] = proposal
        return int(self._comm.allreduce(self._buffer, "max")[0])

    def note_save(self) -> None:
        """Drop the open proposals to save."""


class DelayedVote(Vote):
    """Decides some steps later, so that gossip does not wait for all ranks.

    A step starts a nonblocking maximum of the proposal and a *deadline*: the step by which this
    rank will have awaited the result. So all know the result at the latest deadline, and act then.
    A rank sets its deadline by its last steps' duration, which suits a loop that suddenly slows.
    While the agreed deadlines are the longest, only one step in `_STRIDE` pays for a reduction.
    """

    must_be_completed = True  # for `OpenTransfer`

    def __init__(self, comm: Communicator) -> None:
        self._transport, self._maxima = comm.transport, AsyncMaximum(comm)
        self._step = self._saved_at = self._sent_at = self._paced_at = 0
        self._stride, self._time = 1, time.monotonic()
        self._starts: dict[int, int] = {}  # by agreed deadline, the step of its last reduction
        self._awaited: dict[int, int] = {}  # by this rank's deadline, the last reduction with it
        self._decided: dict[int, int] = {}  # by step
        # A loop ends with open reductions. MPI needs their buffers, and other ranks their progress.
        abandoned.append(self._maxima)
        OpenTransfer(self._transport, cast("Any", self), None)

    def decide(self, proposal: int) -> int:
        """Return what all ranks do in this step; collective."""
        step = self._step = self._step + 1
        if step - self._sent_at >= self._stride:
            self._send(proposal)
        self._complete(self._awaited.pop(step, 0))
        if (start := self._starts.pop(step, 0)) > self._paced_at:
            self._paced_at, self._stride = start, _STRIDE if step - start == _MAX_LAG else 1
        return self._decided.pop(step, CONTINUE)

    def _send(self, proposal: int) -> None:
        deadline, now = self._step, time.monotonic()
        seconds = (now - self._time) / (self._step - self._sent_at)
        self._sent_at, self._time = self._step, now
        if proposal != SAVE and seconds < _LONG_STEP:  # a save waits for all ranks anyway
            deadline += min(_MAX_LAG, 1 + int(_LAG_SECONDS / (seconds + 1e-9)))
        self._maxima.send((proposal, deadline, self._step))
        self._awaited[deadline] = self._maxima.taken + self._maxima.pending

    def note_save(self) -> None:
        """Drop the open proposals to save."""
        self._saved_at = self._step
        self._decided = {step: one for step, one in self._decided.items() if one == STOP}

    def wait(self, _: str) -> None:
        """Complete all reductions, before the communicator or MPI ends."""
        self._complete(self._maxima.taken + self._maxima.pending)

    def _complete(self, count: int) -> None:
        maxima = self._maxima
        while maxima.taken < count:
            if not maxima.arrived():
                fault = "not all ranks have called Checkpointer.step"
                self._transport.wait_until(maxima.arrived, fault=fault)
            proposal, step, start = maxima.take()
            self._starts[step] = start
            if proposal == STOP or (proposal and start > self._saved_at):
                self._decided[step] = max(proposal, self._decided.get(step, CONTINUE))


class Triggers:
    """Catches signals from the first `proposal` until `close`, and counts the minutes; local."""

    def __init__(self, minutes: float) -> None:
        if not minutes >= 0:
            raise ConfigError(f"minutes must be 0 or more, got {minutes!r}")
        self._seconds = 60 * minutes
        self._held = ExitStack()
        self._stop: StopRequest | None = None
        self.note_save()
        startup_markers.record(startup_markers.STARTING)

    def shield_workers(self) -> None:
        """Keep signals from the workers of a data loader, which start before the first step."""
        self._held.enter_context(WORKERS.shielding())

    def proposal(self) -> int:
        """Return what this rank would have all do after this step."""
        if self._stop is None:
            self._stop = self._held.enter_context(StopRequest())
            startup_markers.record(startup_markers.STARTED)
        if self._stop.number:
            return STOP
        return SAVE if time.monotonic() >= self._due else CONTINUE

    def note_save(self) -> None:
        """Count the minutes from now."""
        self._due = time.monotonic() + self._seconds

    def close(self) -> None:
        """Give signals their former effect."""
        self._held.close()
        self._stop = None
        startup_markers.record(startup_markers.STARTED)
