"""Find ranks that have taken unequal numbers of steps, in gossip or with an `Averager`.

A collective cannot compare the numbers: a rank with a step too many waits for its neighbors, and
never enters it. So each rank sends its number to the next one, which reads it wherever it waits.
"""

import weakref
from collections import deque

import numpy as np

from paropt_hpc.comm.core._tags import Tag
from paropt_hpc.comm.core.transport import Transport
from paropt_hpc.errors import CollectiveMismatch, RankFailed

_OPERATION = "the comparison of steps"


class UnequalSteps(CollectiveMismatch, RankFailed):
    """A mismatch after which the communicator is given up, since messages are unfinished."""


class StepCounts:
    """The steps that this rank has begun in each gossip on a communicator."""

    _transport: Transport

    def __init__(self) -> None:
        self.begun: list[int] = []
        self._arrived: deque[list[int]] = deque()  # a gossip's index, and the previous rank's steps

    def add(self, transport: Transport) -> int:
        """Return the index of a new gossip; all ranks add theirs in the same order."""
        self._transport, transport.watch = weakref.proxy(transport), self.look
        self.begun.append(0)
        return len(self.begun) - 1

    def compare(self, index: int) -> None:
        """Raise if the previous rank has taken other steps, and end the others; collective."""
        transport = self._transport
        if transport.size == 1 or not transport.has_mpi:
            return
        transport.begin()
        own = np.array([index, self.begun[index]], np.int64)
        with transport.announce(_OPERATION):
            sent = transport.mpi.Isend(own, (transport.rank + 1) % transport.size, Tag.STEP_COUNT)
            transport.complete([self, sent], _OPERATION, self._previous)
        index, steps = self._arrived.popleft()
        if steps != self.begun[index]:
            self._give_up(index, steps)

    def look(self) -> None:
        """Raise if this rank has begun a step that the previous one will never take."""
        if self.Test():
            index, steps = self._arrived[0]
            if index < len(self.begun) and steps < self.begun[index]:
                self._give_up(index, steps)

    def Test(self) -> bool:
        """Return whether a number has arrived, as a request does."""
        if (message := self._transport.mpi.Improbe(self._previous, Tag.STEP_COUNT)) is not None:
            message.Recv(numbers := np.empty(2, np.int64))
            self._arrived.append(numbers.tolist())
        return bool(self._arrived)

    @property
    def _previous(self) -> int:
        return (self._transport.rank - 1) % self._transport.size

    def _give_up(self, index: int, steps: int) -> None:
        reason = (
            f"all ranks must take equally many steps, but rank {self._previous} has "
            f"finished after {steps} steps and rank {self._transport.rank} is at step "
            f"{self.begun[index]}; give each rank the same number of batches, or gossip by "
            "AsyncGossip"
        )
        self._transport.interrupt(reason)
        raise UnequalSteps(reason)
