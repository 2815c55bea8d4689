"""Messages from one rank to another, whose size both know.

Each is a single MPI message, however long, so that messages with the same source and tag arrive in
the order in which they were sent.
"""

from __future__ import annotations

import threading
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.core._entries import FIRST_TAG, last_tag
from paropt_hpc.comm.core.buffers import as_bytes
from paropt_hpc.comm.core.request import Request
from paropt_hpc.comm.core.transport import Transport
from paropt_hpc.comm.network.emulated_link import EmulatedLink
from paropt_hpc.comm.network.pacing import DelayedSend, send_over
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
    "unfinished",
]

_SUBGROUP_TAG = 7309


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
    nbytes : int
        Its length.
    receives : bool
        Whether this rank receives it.
    """

    def __init__(
        self,
        transport: Transport,
        request: MPI.Request | DelayedSend,
        fault: str,
        nbytes: int,
        *,
        receives: bool = False,
    ) -> None:
        from mpi4py import MPI

        self._transport = transport
        self._request = request
        self._status = MPI.Status()  # made once, since a message may be tested thousands of times
        self.fault = fault
        self.nbytes, self._receives = nbytes, receives
        self._ended = False
        self._polling = threading.Lock()  # two threads must not test one request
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

    def Test(self) -> bool:
        """Return whether the message has been sent or received; raise if it has failed."""
        if self.ended() and self._error is not None:
            raise self._error
        return self._ended

    def wait(self, operation: str) -> None:
        """Wait until the message has been sent or received, and count the time."""
        began = time.perf_counter()
        self.complete()
        seconds = time.perf_counter() - began
        self._transport.traffic.record(operation, 0, 0, seconds, seconds, calls=0, begun=began)

    def complete(self) -> None:
        """Wait until the message has been sent or received."""
        transport = self._transport
        try:
            transport.complete([self], "a message")
        except CollectiveTimeout as error:
            raise CollectiveTimeout(
                f"{self.fault} within {transport.options.timeout:g} s; raise PAROPT_TIMEOUT if it "
                "is only slow"
            ) from error

    def _ask(self) -> bool:
        if not self._request.Test(status := self._status):
            return False
        if self._receives:
            from mpi4py import MPI

            self.source, received = status.Get_source(), status.Get_elements(MPI.BYTE)
            if received != self.nbytes:
                raise RuntimeError(
                    f"rank {self.source} sent {received} bytes where {self.nbytes} were "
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


def _outgoing(transport: Transport, own: NDArray[np.uint8], dest: int, tag: int) -> Message:
    message = sending(transport, own, dest, tag, transport.options.link)
    transport.cached(_UnderWay).add(message)
    return message


def sending(
    transport: Transport,
    own: NDArray[np.uint8],
    dest: int,
    tag: int,
    link: EmulatedLink | None = None,
) -> Message:
    """Begin to send a message, which the caller keeps."""
    fault = f"rank {dest} did not receive a message from rank {transport.rank}"
    send = partial(post_send, transport, own, dest, tag)
    return Message(transport, send_over(link, own.size, send), fault, own.size)


def _incoming(
    transport: Transport, own: NDArray[np.uint8], source: int | None, tag: int
) -> Message:
    transport.cached(_UnderWay).add(message := receiving(transport, own, source, tag))
    return message


def receiving(
    transport: Transport, own: NDArray[np.uint8], source: int | None, tag: int
) -> Message:
    """Begin to receive a message, which the caller keeps."""
    from mpi4py import MPI

    sender = "no rank has sent" if source is None else f"rank {source} did not send"
    request = post_receive(transport, own, MPI.ANY_SOURCE if source is None else source, tag)
    return Message(
        transport, request, f"{sender} to rank {transport.rank}", own.size, receives=True
    )


def unfinished(transport: Transport) -> list[Message]:
    """Return the unfinished messages, whose buffers MPI may still use."""
    under_way = transport.cached(_UnderWay).messages
    return [message for message in under_way if not message.ended()]


def make_subgroup(transport: Transport, members: Sequence[int]) -> MPI.Intracomm:
    """Return an MPI communicator of `members`, in this order; collective over them only."""
    _wait_for(transport, members)
    tag = zlib.crc32(repr(members).encode()) % FIRST_TAG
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
    limit = last_tag() - FIRST_TAG
    if not 0 <= tag <= limit:
        raise ValueError(f"tag must be in [0, {limit}], got {tag}")
    return FIRST_TAG + tag


def _check_partner(transport: Transport, name: str, rank: int | None) -> None:
    if transport.size == 1:
        raise ValueError(f"{name} must be another rank, but this communicator has only one rank")
    if rank is None or not 0 <= rank < transport.size or rank == transport.rank:
        raise ValueError(
            f"{name} must be a rank in [0, {transport.size}) other than this one, "
            f"{transport.rank}, got {rank}" + "; for any rank pass source=None" * (name == "source")
        )
