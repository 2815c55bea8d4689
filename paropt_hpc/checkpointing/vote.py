"""How the ranks of a loop agree on the step in which they save or stop."""

import time
from typing import Any, cast

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.lanes import abandoned
from paropt_hpc.comm.gossip._neighbor_transfer import OpenTransfer
from paropt_hpc.runs._async_maximum import AsyncMaximum

CONTINUE, SAVE, STOP = range(3)  # the largest proposal wins

_MAX_LAG = 31  # steps after the one that follows a signal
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

    Each step starts a nonblocking maximum of the proposal and a *deadline*: the step by which this
    rank will have awaited the result. So all know the result at the latest deadline, and act then.
    A rank sets its deadline by its last step's duration, which suits a loop that suddenly slows.
    """

    must_be_completed = True  # for `OpenTransfer`

    def __init__(self, comm: Communicator) -> None:
        self._transport, self._maxima = comm._transport, AsyncMaximum(comm)
        self._step, self._saved_at, self._time = 0, 0, time.monotonic()
        self._awaited: dict[int, int] = {}  # by this rank's deadline, the last reduction with it
        self._decided: dict[int, int] = {}  # by step
        # A loop ends with open reductions. MPI needs their buffers, and other ranks their progress.
        abandoned.append(self._maxima)
        OpenTransfer(self._transport, cast("Any", self), None)

    def decide(self, proposal: int) -> int:
        """Return what all ranks do in this step; collective."""
        step, now = self._step + 1, time.monotonic()
        seconds, self._step, self._time = now - self._time, step, now
        deadline = step
        if proposal != SAVE and seconds < _LONG_STEP:  # a save waits for all ranks anyway
            deadline += min(_MAX_LAG, 1 + int(_LAG_SECONDS / (seconds + 1e-9)))
        self._maxima.send((proposal, deadline))
        self._awaited[deadline] = step
        self._complete(self._awaited.pop(step, 0))
        return self._decided.pop(step, CONTINUE)

    def note_save(self) -> None:
        """Drop the open proposals to save."""
        self._saved_at = self._step
        self._decided = {step: one for step, one in self._decided.items() if one == STOP}

    def wait(self, _: str) -> None:
        """Complete all reductions, before the communicator or MPI ends."""
        self._complete(self._step)

    def _complete(self, count: int) -> None:
        maxima = self._maxima
        while maxima.taken < count:
            if not maxima.arrived():
                fault = "not all ranks have called Checkpointer.step"
                self._transport.wait_until(maxima.arrived, fault=fault)
            proposal, step = maxima.take()
            if proposal == STOP or (proposal and maxima.taken > self._saved_at):
                self._decided[step] = max(proposal, self._decided.get(step, CONTINUE))
