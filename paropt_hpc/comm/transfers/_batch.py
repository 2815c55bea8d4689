"""Messages of known sizes, to and from any ranks, that begin at once and are awaited together."""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.core.polling import Background, drive_mpi
from paropt_hpc.comm.core.transport import Transport
from paropt_hpc.comm.network.pacing import DelayedSend, send_over
from paropt_hpc.comm.transfers import point_to_point

Addressed = Sequence[tuple[int, NDArray[np.uint8]]]  # ranks and buffers

_SWAP_TAG = 7310
_LOOK_SECONDS = 0.02  # between two looks for ranks that have failed

pending: set["Batch"] = set()
"""MPI may still use their buffers, so one that has failed stays here."""


class Batch:
    """Begins to send and to receive; local. See ``csrc/collectives/transport/batch.hpp``."""

    def __init__(
        self, transport: Transport, tag: int, sends: Addressed, receives: Addressed
    ) -> None:
        self.transport = transport
        post: Callable[[Addressed, Addressed], Any] = partial(_Reference, transport, tag)
        if transport.module is not None and transport.lane is not None:
            post = partial(transport.module.Batch, transport.lane.native, tag)
        link = transport.options.link
        self._parts = [post(() if link else sends, receives)]
        pending.add(self)
        for send in sends if link else ():
            self._parts.append(send_over(link, send[1].size, partial(post, [send], ())))

    def advance(self, idle: Callable[[], bool]) -> None:
        """Move data beside the training, until the end or until `idle` says that it waits."""
        for part in self._posted(lambda: None):
            if not (isinstance(idle, Background) and idle.bell):
                while not part.advance() and idle():
                    pass
            elif not (idle.awaited.is_set() or part.advance()):
                idle.resting.set()
                part.advance_until(idle.bell, idle.interval)

    def wait(self, operation: str, *, background: bool = False) -> None:
        """Wait for the end, with the communicator's timeout."""
        began, transport = time.perf_counter(), self.transport
        for part in self._posted(transport.look):
            transport.natively(part.wait, background)
        pending.discard(self)
        seconds = time.perf_counter() - began
        transport.traffic.record(operation, 0, 0, seconds, seconds, calls=0, begun=began)

    def _posted(self, look: Callable[[], None]) -> Iterator[Any]:
        """Yield the parts, each when it has passed an emulated link."""
        for part in self._parts:
            posted = part
            while isinstance(part, DelayedSend) and not (posted := part.posted(_LOOK_SECONDS)):
                look()
            yield posted


class _Reference:
    """The native batch in Python."""

    def __init__(
        self, transport: Transport, tag: int, sends: Addressed, receives: Addressed
    ) -> None:
        step = transport.options.piece_bytes
        ways = (point_to_point.sending, sends), (point_to_point.receiving, receives)
        self._messages = [
            begin(transport, buffer[at : at + step], rank, tag)
            for begin, addressed in ways
            for rank, buffer in addressed
            for at in range(0, buffer.size + 1, step)
        ]

    def advance(self) -> bool:
        while not all(message.ended() for message in self._messages):
            if not drive_mpi():
                return False
        return True

    def wait(self, background: bool) -> None:
        for message in self._messages:
            message.complete()


def swap(
    transport: Transport,
    outgoing: Sequence[NDArray[np.uint8]],
    incoming: Sequence[NDArray[np.uint8]],
    operation: str,
    idle: Callable[[], bool] | None,
) -> None:
    """Carry out :meth:`.Communicator.swap`, for the other ranks."""
    began = transport.begin()
    others = [*range(transport.rank + 1, transport.size), *range(transport.rank)]
    sends = [(rank, outgoing[rank]) for rank in others if outgoing[rank].size]
    receives = [(rank, incoming[rank]) for rank in reversed(others) if incoming[rank].size]
    batch = Batch(transport, _SWAP_TAG, sends, receives)
    sent, received = (sum(buffer.size for _, buffer in each) for each in (sends, receives))
    transport.traffic.record(operation, sent, received, time.perf_counter() - began, begun=began)
    if idle is not None:
        batch.advance(idle)
    batch.wait(operation, background=idle is not None)
