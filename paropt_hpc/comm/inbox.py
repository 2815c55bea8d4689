"""Messages of bytes between any ranks, where the receiver does not know who will send and when.

For example a manager that distributes work, or islands that do not wait for one another.
"""

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.communicator import Communicator
from paropt_hpc.comm.core._tags import Tag
from paropt_hpc.comm.core.polling import poll
from paropt_hpc.comm.mailbox import Mailbox
from paropt_hpc.errors import CollectiveTimeout

__all__ = ["Inbox", "Received"]


class Received(NamedTuple):
    """A received message."""

    source: int
    payload: NDArray[np.uint8]


class _Opened:
    """The number of inboxes created on a communicator; each has its own tag."""

    count = 0


class Inbox:
    """Sends bytes to any rank, and receives them from any rank.

    Creation is collective, all methods are local. Messages from one rank arrive in the order in
    which they were sent.

    Parameters
    ----------
    comm : Communicator
        Its timeout applies to :meth:`wait` and :meth:`flush`.
    """

    def __init__(self, comm: Communicator) -> None:
        self.rank, self.size = comm.rank, comm.size
        self._mailbox = Mailbox(comm) if comm.size > 1 else None
        opened = comm._transport.cached(_Opened)
        self._tag = Tag.FIRST_INBOX + opened.count % (Tag.FIRST_USER - Tag.FIRST_INBOX)
        opened.count += 1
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
            raise CollectiveTimeout(
                f"rank {self.rank} got no message within {timeout:g} s ({reason}); raise "
                "PAROPT_TIMEOUT if the sender is only slow, 0 for no limit"
            )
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
