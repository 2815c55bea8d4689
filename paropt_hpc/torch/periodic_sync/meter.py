"""Counts the bytes that a rank sends to its peers, and the time for which it waits for them."""

import contextlib
import time
from collections.abc import Iterator

from paropt_hpc.comm import Communicator
from paropt_hpc.torch.link import CommThread


class Meter:
    """A link, and the counts since the last `take`."""

    def __init__(self, link: CommThread) -> None:
        self.link = link
        self.bytes_sent, self.seconds_waited = 0, 0.0

    def take(self) -> tuple[int, float]:
        """Return bytes and seconds, and begin again."""
        counts = self.bytes_sent, self.seconds_waited
        self.bytes_sent, self.seconds_waited = 0, 0.0
        return counts

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the seconds of a block."""
        began = time.perf_counter()
        yield
        self.seconds_waited += time.perf_counter() - began

    @contextlib.contextmanager
    def blocking(self) -> Iterator[Communicator]:
        """Yield the communicator of the peers once it is free, and count the block."""
        with self.waiting():
            self.link.wait()
            before = self.link.comm.traffic.bytes_sent
            yield self.link.comm
            self.bytes_sent += self.link.comm.traffic.bytes_sent - before
