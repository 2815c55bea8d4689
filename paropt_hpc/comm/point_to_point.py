"""Messages from one rank to another, whose size both know.

Each is a single MPI message, however long, so that messages with the same source and tag arrive in
the order in which they were sent.
"""

from __future__ import annotations

import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.buffers import as_bytes
from paropt_hpc.comm.pacing import DelayedSend, send_over
from paropt_hpc.comm.polling import Background
from paropt_hpc.comm.request import Request
from paropt_hpc.comm.transport import Transport
from paropt_hpc.errors import CollectiveTimeout

if TYPE_CHECKING:
    from mpi4py import MPI

__all__ = [
    "Message",
    "ReceiveRequest",
    "bytes_of",
    "irecv",
    "isend",
    "make_subgroup",
    "swap",
    "unfinished",
]

_SUBGROUP_TAG, _SWAP_TAG = 7309, 7310
_POLLS, _REST_SECONDS = 16, 0.02  # the latter between two looks for ranks that have failed
_FIRST_TAG = 24576  # smaller tags are for collectives and mailboxes


class ReceiveRequest(Request):
    """The request of a receive; see :meth:`.Communicator.irecv`.

    Attributes
    ----------
    source : int or None
        The rank that has sent the message; None before it has arrived.
    """

    def __init__(self, message: Message, operation: str) -> None:
        super().__init__(message.Test, partial(message.wait, operation))
        self._message = message

    @property
    def source(self) -> int | None:
        """The rank that has sent the message; None before it has arrived."""
        return self._message.source


class Message:
    """One message that is being sent or received, tested like an MPI request.

    Parameters
    ----------
    transport : Transport
    request : mpi4py.MPI.Request or DelayedSend
    fault : str
        Start of the error text after a timeout.
    expected : int, optional
        Number of bytes to receive; None for a message that is sent.
    """

    def __init__(
        self,
        transport: Transport,
        request: MPI.Request | DelayedSend,
        fault: str,
        expected: int | None = None,
    ) -> None:
        from mpi4py import MPI

        self._transport = transport
        self._request = request
        self._status = MPI.Status()  # made once, since a message may be tested thousands of times
        self.fault, self.sleeps = fault, False  # the latter: whether its wait is native
        self._expected = expected
        self._ended = False
        self._polling = threading.Lock()  # a test would free the request under a native wait
        self._error: Exception | None = None
        self.source: int | None = None

    def ended(self) -> bool:
        """Return whether the message has been sent or received, or has failed."""
        if not self._ended and self._polling.acquire(blocking=False):
            try:
                self._ended = self._ended or self._ask()
            except Exception as error:
                self._ended, self._error = True, error
            finally:
                self._polling.release()
        return self._ended

    def sleep(self, waited: float = 0.0, idle: Background | None = None) -> None:
        """Wait natively for the end: for a moment, or with `idle` until the training waits."""
        module, own = self._transport.module, self._request
        request = own.posted(_REST_SECONDS) if isinstance(own, DelayedSend) else own
        with self._polling:
            if module and request and idle:
                module.wait_in_background(request.handle, idle.bell, idle.interval)
            elif module and request:
                module.wait_in_foreground(request.handle, waited, _REST_SECONDS)

    def poll_in_background(self, idle: Callable[[], bool]) -> None:
        """Poll until the end, or until `idle` says that the training waits."""
        if isinstance(idle, Background) and idle.bell:
            while not (self.Test() or idle.awaited.is_set()):
                idle.resting.set()
                self.sleep(idle=idle)
        else:  # MPI moves bytes only while it is called, over TCP some kilobytes each time
            while not any(self.Test() for _ in range(_POLLS)) and idle():
                pass

    def Test(self) -> bool:
        """Return whether the message has been sent or received; raise if it has failed."""
        if self.ended() and self._error is not None:
            raise self._error
        return self._ended

    def wait(self, operation: str) -> None:
        """Wait until the message has been sent or received."""
        began, transport = time.perf_counter(), self._transport
        try:
            transport.complete([self], operation)
        except CollectiveTimeout as error:
            raise CollectiveTimeout(
                f"{self.fault} within {transport.options.timeout:g} s; raise PAROPT_TIMEOUT if it "
                "is only slow"
            ) from error
        seconds = time.perf_counter() - began
        transport.traffic.record(operation, 0, 0, seconds, seconds, calls=0, begun=began)

    def _ask(self) -> bool:
        if not self._request.Test(status := self._status):
            return False
        if self._expected is not None:
            from mpi4py import MPI

            self.source, received = status.Get_source(), status.Get_elements(MPI.BYTE)
            if received != self._expected:
                raise RuntimeError(
                    f"rank {self.source} sent {received} bytes where {self._expected} were "
                    "expected; both ranks must pass buffers of one size"
                )
        return True


class _UnderWay:
    """Messages whose buffers MPI may still use, kept even if the caller drops the requests."""

    def __init__(self) -> None:
        self.messages: list[Message] = []

    def add(self, *messages: Message) -> None:
        self.messages = [kept for kept in self.messages if not kept.ended()]
        self.messages += messages


def isend(transport: Transport, buffer: NDArray[Any], dest: int, tag: int = 0) -> Request:
    """Carry out :meth:`.Communicator.isend`."""
    began = transport.begin()
    own = as_bytes(buffer, writable=False)
    _check_partner(transport, "dest", dest)
    message = _outgoing(transport, own, dest, _tag(transport, tag))
    transport.traffic.record("send", own.size, 0, time.perf_counter() - began, begun=began)
    return Request(message.Test, partial(message.wait, "send"))


def irecv(
    transport: Transport, buffer: NDArray[Any], source: int | None = None, tag: int = 0
) -> ReceiveRequest:
    """Carry out :meth:`.Communicator.irecv`."""
    began = transport.begin()
    own = as_bytes(buffer)
    if source is not None or transport.size == 1:
        _check_partner(transport, "source", source)
    message = _incoming(transport, own, source, _tag(transport, tag))
    transport.traffic.record("recv", 0, own.size, time.perf_counter() - began, begun=began)
    return ReceiveRequest(message, "recv")


def swap(
    transport: Transport,
    outgoing: Sequence[NDArray[np.uint8]],
    incoming: Sequence[NDArray[np.uint8]],
    operation: str,
    idle: Callable[[], bool] | None,
) -> None:
    """Carry out :meth:`.Communicator.swap`, for the other ranks."""
    began = transport.begin()
    others = [(transport.rank + shift) % transport.size for shift in range(1, transport.size)]
    sources = [rank for rank in reversed(others) if incoming[rank].size]
    targets = [rank for rank in others if outgoing[rank].size]
    messages = [_receive(transport, incoming[rank], rank, _SWAP_TAG) for rank in sources]
    messages += [_send(transport, outgoing[rank], rank, _SWAP_TAG) for rank in targets]
    transport.cached(_UnderWay).add(*messages)
    sent, received = (sum(each[rank].size for rank in others) for each in (outgoing, incoming))
    transport.traffic.record(operation, sent, received, time.perf_counter() - began, begun=began)
    for message in messages:
        if idle is not None:
            message.poll_in_background(idle)
        if not message.Test():
            message.sleeps = transport.module is not None
            message.wait(operation)


def _outgoing(transport: Transport, own: NDArray[np.uint8], dest: int, tag: int) -> Message:
    transport.cached(_UnderWay).add(message := _send(transport, own, dest, tag))
    return message


def _send(transport: Transport, own: NDArray[np.uint8], dest: int, tag: int) -> Message:
    fault = f"rank {dest} did not receive a message from rank {transport.rank}"
    send = partial(post_send, transport, own, dest, tag)
    return Message(transport, send_over(transport.options.link, own.size, send), fault)


def _incoming(
    transport: Transport, own: NDArray[np.uint8], source: int | None, tag: int
) -> Message:
    transport.cached(_UnderWay).add(message := _receive(transport, own, source, tag))
    return message


def _receive(transport: Transport, own: NDArray[np.uint8], source: int | None, tag: int) -> Message:
    from mpi4py import MPI

    sender = "no rank has sent" if source is None else f"rank {source} did not send"
    request = post_receive(transport, own, MPI.ANY_SOURCE if source is None else source, tag)
    return Message(transport, request, f"{sender} to rank {transport.rank}", own.size)


def unfinished(transport: Transport) -> list[Message]:
    """Return the unfinished messages, whose buffers MPI may still use."""
    under_way = transport.cached(_UnderWay).messages
    return [message for message in under_way if not message.ended()]


def make_subgroup(transport: Transport, members: Sequence[int]) -> MPI.Intracomm:
    """Return an MPI communicator of `members`, in this order; collective over them only."""
    _wait_for(transport, members)
    tag = zlib.crc32(repr(members).encode()) % _FIRST_TAG
    everybody = transport.mpi.Get_group()
    group = everybody.Incl(members)
    try:
        return transport.mpi.Create_group(group, tag)
    finally:
        group.Free()
        everybody.Free()


def _wait_for(transport: Transport, members: Sequence[int]) -> None:
    """Wait for some ranks, with a timeout, which ``Create_group`` does not have."""
    others = [rank for rank in members if rank != transport.rank]
    nothing = np.empty(0, np.uint8)
    messages = [_incoming(transport, nothing, rank, _SUBGROUP_TAG) for rank in others]
    messages += [_outgoing(transport, nothing, rank, _SUBGROUP_TAG) for rank in others]
    for message in messages:
        message.wait("subgroup")


def post_send(transport: Transport, own: NDArray[np.uint8], dest: int, tag: int) -> MPI.Request:
    """Begin to send any number of bytes as one message."""
    with bytes_of(own.size, transport.options.max_count) as kind:
        return transport.mpi.Isend([own, kind], dest, tag)


def post_receive(
    transport: Transport, own: NDArray[np.uint8], source: int, tag: int
) -> MPI.Request:
    """Begin to receive a message of `post_send`."""
    with bytes_of(own.size, transport.options.max_count) as kind:
        return transport.mpi.Irecv([own, kind], source, tag)


@contextmanager
def bytes_of(nbytes: int, max_count: int) -> Iterator[MPI.Datatype]:
    """Create a datatype for a buffer of `nbytes`, so that its count fits MPI's int.

    It is a byte for up to `max_count` bytes, else the whole buffer.
    """
    from mpi4py import MPI

    if nbytes <= max_count:
        yield MPI.BYTE
        return
    starts = range(0, nbytes, max_count)
    lengths = [min(max_count, nbytes - start) for start in starts]
    kind = MPI.BYTE.Create_hindexed(lengths, list(starts)).Commit()
    try:
        yield kind
    finally:
        kind.Free()  # MPI keeps it until the messages that use it are finished


def _tag(transport: Transport, tag: int) -> int:
    """Return the MPI tag for a tag of the caller."""
    from mpi4py import MPI

    # The standard gives this attribute to the world only, and so does Open MPI 4.1.
    limit = (MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767) - _FIRST_TAG
    if not 0 <= tag <= limit:
        raise ValueError(f"tag must be in [0, {limit}], got {tag}")
    return _FIRST_TAG + tag


def _check_partner(transport: Transport, name: str, rank: int | None) -> None:
    if transport.size == 1:
        raise ValueError(f"{name} must be another rank, but this communicator has only one rank")
    if rank is None or not 0 <= rank < transport.size or rank == transport.rank:
        raise ValueError(
            f"{name} must be a rank in [0, {transport.size}) other than this one, "
            f"{transport.rank}, got {rank}" + "; for any rank pass source=None" * (name == "source")
        )
