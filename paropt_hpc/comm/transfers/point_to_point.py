"""Messages from one rank to another, whose size both know.

This is their way in checking mode, over an emulated link and for unusual arguments. It checks and
counts in Python what the fast entries do themselves, around the same requests.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.core.buffers import as_bytes
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.polling import Background
from paropt_hpc.comm.core.request import ReceiveRequest, Request
from paropt_hpc.comm.core.tags import Tag, last_tag
from paropt_hpc.comm.network.emulated_link import DelayedSend, send_in_this_thread, send_over

Addressed = Sequence[tuple[int, NDArray[np.uint8]]]  # ranks and buffers

_LOOK_SECONDS = 0.02  # between two looks for ranks that have failed


class Message:
    """Requests of the endpoint that are awaited together; an emulated link may still delay some."""

    must_be_completed = False  # even if it has ended and nobody needs its data

    def __init__(self, transport: Transport, *parts: Any) -> None:
        self.transport, self.parts = transport, parts

    @property
    def source(self) -> Any:
        """The sender of a single message that has arrived, else None."""
        return self.parts[0].source

    def Test(self) -> bool:
        """Return whether all have ended; raise if one has failed."""
        posted = [one.posted(0) if isinstance(one, DelayedSend) else one for one in self.parts]
        return all(one is not None and one.done() for one in posted)

    def advance(self, idle: Callable[[], bool]) -> None:
        """Move data beside the training, until the end or until `idle` says that it waits."""
        for part in self._posted(lambda: None):
            if not (isinstance(idle, Background) and idle.bell):
                while not part._advance() and idle():
                    pass
            elif not (idle.awaited.is_set() or part._advance()):
                idle.resting.set()
                part._advance_until(idle.bell, idle.interval)

    def wait(self, operation: str, *, background: bool = False) -> None:
        """Wait for the end, with the communicator's timeout, and count the time."""
        began = time.perf_counter()
        self.complete(operation, background=background)
        self.transport.count_wait(operation, began)

    def complete(self, operation: str, *, background: bool = False) -> None:
        """As `wait`, inside a collective that counts its own time."""
        for part in self._posted(self.transport.look):
            part._wait_in_background() if background else part.wait()

    def _posted(self, look: Callable[[], None]) -> Iterator[Any]:
        """Yield the parts, each when it has passed an emulated link."""
        for part in self.parts:
            posted = part
            while isinstance(part, DelayedSend) and not (posted := part.posted(_LOOK_SECONDS)):
                look()
            yield posted


def post(transport: Transport, tag: int, sends: Addressed, receives: Addressed) -> Message:
    """Begin to send and to receive buffers, in pieces; local."""
    begin, link = partial(transport.entries.post, tag), transport.options.link
    parts = [begin(() if link else sends, receives)]
    for send in sends if link else ():
        parts.append(send_over(link, send[1].size, partial(begin, [send], ())))
    return Message(transport, *parts)


def isend(transport: Transport, buffer: NDArray[Any], dest: int, tag: int = 0) -> Request:
    """Carry out :meth:`.Communicator.isend`."""
    began = transport.begin()
    own = as_bytes(buffer, writable=False)
    _check_envelope(transport, "dest", dest, tag)
    send = partial(transport.entries.isend, own, int(dest), int(tag))
    message = Message(transport, send_over(transport.options.link, own.size, send))
    transport.count_start("send", began, own.size, 0)
    return Request(message.Test, partial(message.wait, "send"))


def irecv(
    transport: Transport, buffer: NDArray[Any], source: int | None = None, tag: int = 0
) -> ReceiveRequest:
    """Carry out :meth:`.Communicator.irecv`."""
    request = transport.entries.irecv(*_receiving(transport, buffer, source, tag))
    return ReceiveRequest(Message(transport, request), "recv")


def recv(transport: Transport, buffer: NDArray[Any], source: int | None, tag: int) -> int:
    """Carry out :meth:`.Communicator.recv`; an exception leaves no receive open."""
    arguments, began = _receiving(transport, buffer, source, tag), time.perf_counter()
    sender: int = transport.entries.recv(*arguments)
    transport.count_wait("recv", began)
    return sender


def _receiving(transport: Transport, buffer: Any, source: int | None, tag: int) -> tuple[Any, ...]:
    began = transport.begin()
    own = as_bytes(buffer)
    _check_envelope(transport, "source", source, tag)
    transport.count_start("recv", began, 0, own.size)
    return own, None if source is None else int(source), int(tag)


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
    volume = [sum([buffer.size for _, buffer in each]) for each in (sends, receives)]
    with transport.guard:
        if (link := transport.options.link) and isinstance(idle, Background):
            begin = partial(transport.entries.post, Tag.SWAP)
            arriving = begin((), receives)
            transport.count_start(operation, began, *volume)
            idle.resting.set()
            delayed = [(one[1].size, partial(begin, [one], ())) for one in sends]
            batch = Message(transport, arriving, *send_in_this_thread(link, delayed))
        else:
            batch = post(transport, Tag.SWAP, sends, receives)
            transport.count_start(operation, began, *volume)
        if idle is not None:
            batch.advance(idle)
        batch.wait(operation, background=idle is not None)


def await_members(transport: Transport, members: Sequence[int]) -> None:
    """Wait for some ranks, with the timeout, by a dissemination barrier among them."""
    own, size, nothing = members.index(transport.rank), len(members), np.empty(0, np.uint8)
    with transport.guard:
        for power in range((size - 1).bit_length()):
            to, source = members[(own + 2**power) % size], members[own - 2**power]
            post(transport, Tag.SUBGROUP, [(to, nothing)], [(source, nothing)]).wait("subgroup")


def _check_envelope(transport: Transport, name: str, rank: int | None, tag: int) -> None:
    if transport.size == 1:
        raise ValueError(f"{name} must be another rank, but this communicator has only one rank")
    limit = last_tag() - Tag.FIRST_USER
    if not 0 <= tag <= limit:
        raise ValueError(f"tag must be in [0, {limit}], got {tag}")
    if rank is None and name == "source":
        return
    if rank is None or not 0 <= rank < transport.size or rank == transport.rank:
        raise ValueError(
            f"{name} must be a rank in [0, {transport.size}) other than this one, "
            f"{transport.rank}, got {rank}" + "; for any rank pass source=None" * (name == "source")
        )
