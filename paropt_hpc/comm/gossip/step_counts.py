"""Find ranks that have taken unequal numbers of steps, in gossip or with an `Averager`.

A collective cannot compare the numbers: a rank with a step too many waits for its neighbors, and
never enters it. So a rank that finishes sends its number to others, which read it wherever they
wait. If every step connects all ranks, any difference leaves a message unmatched, and the next rank
suffices. On a changing topology, a rank compares with each neighbor the steps that they share.

A rank without data may go on mixing in another way: by its own calls of `neighbor_exchange`, or by
a second gossip. So a step is missing only if no such exchange can have stood in for it.
"""

import logging
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.errors import CollectiveMismatch, RankFailed

_log = logging.getLogger(__name__)
_OPERATION = "the comparison of steps"
ALL_MUST_REPORT = "call report() on all ranks in the same step, and only print it on one"

SharesMessages = Callable[[int, range], bool]
"""A method that says whether this rank and another exchange messages in some of these steps."""


class UnequalSteps(CollectiveMismatch, RankFailed):
    """A mismatch after which the communicator is given up, since messages are unfinished."""


class _Peers(NamedTuple):
    sources: Sequence[int]
    targets: Sequence[int]
    shares: Callable[[], SharesMessages | None]  # a weak reference


class StepCounts:
    """The steps that this rank has begun in each gossip on a communicator."""

    _transport: Transport
    is_reporting = False  # whether `Averager.report` is the call that compares

    def __init__(self) -> None:
        self.begun: list[int] = []
        self._peers: list[_Peers] = []
        # By source: a gossip's index, that rank's steps, its other exchanges, whether it reports.
        self._arrived: defaultdict[int, deque[list[int]]] = defaultdict(deque)
        self._awaited = 0

    def add(
        self,
        transport: Transport,
        neighbors: Sequence[int] = (),
        shares: SharesMessages | None = None,
    ) -> int:
        """Return the index of a new gossip; all ranks add theirs in the same order.

        `neighbors` are those of all steps and both directions, if they change.
        """
        self._transport, transport.watch = weakref.proxy(transport), self.look
        sources, targets = (neighbors or [(transport.rank + by) % transport.size] for by in (-1, 1))
        reference = weakref.WeakMethod(shares) if shares else lambda: None
        self._peers.append(_Peers(sources, targets, reference))
        self.begun.append(0)
        return len(self.begun) - 1

    def compare(self, index: int) -> None:
        """Raise if unequal steps leave a message unmatched, and end the others; collective."""
        transport = self._transport
        if transport.size == 1 or not transport.has_mpi:
            return
        transport.begin()
        numbers = index, self.begun[index], self._others(index), self.is_reporting
        own = np.array([transport.rank, *numbers], np.int64)
        sources, targets, _ = self._peers[index]
        with transport.announce(_OPERATION):
            sent = [transport.mpi.Isend(own, target, Tag.STEP_COUNT) for target in targets]
            for source in sources:
                self._awaited = source
                transport.complete([self, *sent], _OPERATION, source)
                sent = []
        for source in sources:
            which, steps, others, reports = self._arrived[source].popleft()
            if reports != self.is_reporting:
                self._fail(
                    f"only one of ranks {source} and {transport.rank} reports; {ALL_MUST_REPORT}"
                )
            self._check(source, which, steps, others, reports)
            if steps < self.begun[which] and self._missing(which, steps, others):
                _log.warning(
                    "paropt: %s; all messages have arrived, but further steps would not match",
                    self._difference(source, which, steps),
                )

    def look(self) -> None:
        """Raise if this rank has begun a step that needs a rank which will never take it."""
        self.Test()
        for source, numbers in self._arrived.items():
            if numbers:
                index, steps, others, reports = numbers[0]
                if index < len(self.begun) and steps < self.begun[index]:
                    self._check(source, index, steps, others, reports)

    def Test(self) -> bool:
        """Return whether the awaited number has arrived, as a request does."""
        while (message := self._transport.mpi.Improbe(tag=Tag.STEP_COUNT)) is not None:
            message.Recv(numbers := np.empty(5, np.int64))
            self._arrived[int(numbers[0])].append(numbers[1:].tolist())
        return bool(self._arrived[self._awaited])

    def _others(self, index: int) -> int:
        """Return the number of this rank's exchanges apart from the steps of one gossip."""
        return self._transport.exchanges + sum(self.begun) - self.begun[index]

    def _missing(self, index: int, steps: int, others: int) -> range:
        """Return the steps that either this rank or one with these numbers has not matched."""
        ranks = (steps, others), (self.begun[index], self._others(index))
        (fewer, instead), (more, besides) = sorted(ranks)
        return range(fewer + max(0, instead - besides), more)

    def _check(self, source: int, index: int, steps: int, others: int, reports: int) -> None:
        unmatched, shares = self._missing(index, steps, others), self._peers[index].shares()
        if unmatched and (shares is None or shares(source, unmatched)):
            remedy = "give each rank the same number of batches, or gossip by AsyncGossip"
            if reports:
                remedy = f"{ALL_MUST_REPORT}; if all do, {remedy}"
            found = self._difference(
                source, index, steps, "called report()" if reports else "finished"
            )
            self._fail(f"all ranks must take equally many steps, but {found}; {remedy}")

    def _fail(self, reason: str) -> None:
        self._transport.interrupt(reason)
        raise UnequalSteps(reason)

    def _difference(self, source: int, index: int, steps: int, verb: str = "finished") -> str:
        return (
            f"rank {source} has {verb} after {steps} steps and rank {self._transport.rank} is at "
            f"step {self.begun[index]}"
        )
