"""Messages of bytes between any ranks, where the receiver does not know who will send and when.

For example a manager that distributes work, or islands that do not wait for one another.
"""

import math
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.communicator import Communicator
from paropt_hpc.comm.core.polling import poll
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.mailbox import Mailbox
from paropt_hpc.errors import CollectiveTimeout

_SHORT = 4096  # bytes of a message for which a receive is always posted
_SPINS = 500  # tests before a wait yields the core: about as long as a quick answer takes


class Received(NamedTuple):
    """A received message."""

    source: int
    payload: NDArray[np.uint8]


class _Opened:
    """The number of inboxes created on a communicator; each has its own tag."""

    count = 0


def _new_tag(comm: Communicator) -> int:
    opened = comm.transport.cached(_Opened)
    opened.count += 1
    return Tag.FIRST_INBOX + (opened.count - 1) % (Tag.FIRST_USER - Tag.FIRST_INBOX)


def _no_message(rank: int, seconds: float, reason: str) -> CollectiveTimeout:
    return CollectiveTimeout(
        f"rank {rank} got no message within {seconds:g} s ({reason}); raise "
        "PAROPT_TIMEOUT if the sender is only slow, 0 for no limit"
    )


class Inbox:
    """Sends bytes to any rank, and receives them from any rank.

    Creation is collective, all methods are local. Messages from one rank arrive in the order in
    which they were sent. The timeout of `comm` applies to `wait` and `flush`.
    """

    def __init__(self, comm: Communicator) -> None:
        self.rank = comm.rank
        self.size = comm.size
        self._mailbox = Mailbox(comm) if comm.size > 1 else None
        self._tag = _new_tag(comm)
        self._own: list[Received] = []

    def post(self, rank: int, payload: NDArray[np.uint8]) -> None:
        """Begin to send a message. The payload must not change afterwards."""
        if rank == self.rank or self._mailbox is None:
            self._own.append(Received(self.rank, payload))
            return
        self._mailbox.unsent()  # releases the payloads of finished messages
        self._mailbox.send(rank, self._tag, payload)

    def take(self, seconds: float = 0.0) -> Received | None:
        """Return the next message; None if none arrives within `seconds`."""
        return poll(self._next, seconds)

    def wait(self, reason: str, seconds: float | None = None) -> Received:
        """Wait for the next message, up to `seconds` or, by default, the communicator's timeout.

        `reason` is for the text of a `CollectiveTimeout`.
        """
        timeout = self._mailbox.timeout if self._mailbox is not None else 0.0
        timeout = timeout if seconds is None else seconds
        found = self.take(timeout or math.inf)
        if found is None:
            raise _no_message(self.rank, timeout, reason)
        return found

    @property
    def unsent(self) -> int:
        """Number of messages of this rank that have not been sent completely."""
        return self._mailbox.unsent() if self._mailbox is not None else 0

    def flush(self) -> None:
        """Wait until all messages of this rank have been sent."""
        if self._mailbox is not None:
            self._mailbox.flush()

    def _next(self) -> Received | None:
        if self._own:
            return self._own.pop(0)
        if self._mailbox is None:
            return None
        source = self._mailbox.sender(self._tag)
        if source is None:  # the first probe may only start the progress that the second one needs
            source = self._mailbox.sender(self._tag)
        if source is None:
            return None
        return Received(source, self._mailbox.receive_bytes(source, self._tag).copy())


class BatchInbox:
    """An inbox for many short messages, each of which costs little more than its calls of MPI.

    Creation is collective, all methods are local. Messages from one rank arrive in the order in
    which they were sent. They are not empty, and must name their sender themselves. It needs
    more than one rank.
    """

    def __init__(self, comm: Communicator) -> None:
        from mpi4py import MPI

        self.rank = comm.rank
        self.size = comm.size
        self._mailbox = Mailbox(comm)
        self._tag = _new_tag(comm)
        self._buffer = bytearray(_SHORT)
        self._status = MPI.Status()
        self._receive = comm.transport.mpi.Recv_init(self._buffer, MPI.ANY_SOURCE, self._tag)
        self._receive.Start()

    def post(self, ranks: Sequence[int], messages: Sequence[bytes]) -> None:
        """Begin to send a message to each of some other ranks."""
        if messages and max(map(len, messages)) > _SHORT:  # an empty one announces each
            ranks = [rank for rank in ranks for _ in range(2)]
            messages = [part for message in messages for part in (b"", message)]
        self._mailbox.send_each(ranks, self._tag, messages)

    def take(self, limit: int = 1, seconds: float = 0.0) -> list[bytearray]:
        """Return up to `limit` messages that have arrived; wait up to `seconds` for the first."""
        receive, status, buffer = self._receive, self._status, self._buffer
        for _ in range(_SPINS if seconds else 1):
            if receive.Test(status):
                break
        else:
            if not (seconds and poll(partial(receive.Test, status), seconds)):
                return []
        messages = []
        while True:
            try:
                messages.append(buffer[: status.Get_count()] or self._announced())
            finally:
                receive.Start()
            if len(messages) == limit or not receive.Test(status):
                return messages

    def _announced(self) -> bytearray:
        return bytearray(self._mailbox.receive_bytes(self._status.Get_source(), self._tag))

    def wait(self, reason: str, seconds: float) -> bytearray:
        """Wait for the next message; `reason` is for the text of a `CollectiveTimeout`."""
        if not (found := self.take(1, seconds)):
            raise _no_message(self.rank, seconds, reason)
        return found[0]

    def flush(self) -> None:
        """Wait until all messages of this rank have been sent."""
        self._mailbox.flush()

    def close(self) -> None:
        """Stop receiving."""
        self._mailbox.withdraw(self._receive)
        self._receive.Free()
