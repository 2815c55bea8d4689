"""Counts the bytes and waits of `PeriodicSync`, and tells the user whether it helps."""

import contextlib
import time
from collections.abc import Iterator
from typing import NamedTuple

from paropt_hpc.comm import Communicator
from paropt_hpc.torch.comm_thread import CommThread


class Report(NamedTuple):
    """What a rank has done since its `PeriodicSync` was created; print it for one line."""

    #: calls of ``step``
    steps: int
    #: to the ranks that it exchanges with
    bytes_sent: int
    #: that a ring all-reduce of whole gradients would have sent to them in these steps
    ddp_bytes: int
    #: for those ranks
    seconds_waited: float
    #: between the parameters of two ranks in the last steps, over their norm; an estimate
    distance: float

    def __str__(self) -> str:
        return (
            f"PeriodicSync: {self.steps:,} steps sent {_against(self.bytes_sent, self.ddp_bytes)}"
            f" and waited {self.seconds_waited:.3g} s; while training, the ranks differ by "
            f"{self.distance:.2%} of their parameters"
        )


def first_line(peers: int, step_bytes: float | None, ddp_bytes: int, wait: float) -> str:
    """Return what will happen; the bytes of a step are None where an exchange decides them."""
    sent = f"what its exchange needs (DDP: {_size(ddp_bytes)}),"
    if step_bytes is not None:
        sent = f"{_against(step_bytes, ddp_bytes)},"
    return (
        f"PeriodicSync: {peers} replicas; in a step each sends {sent} and a change waits for about "
        f"{wait:,.0f} steps, so expect more steps than with DDP; report() tells bytes, waiting and "
        "the distance between the ranks"
    )


def _against(own: float, ddp: float) -> str:
    times = f", {ddp / own:,.3g} times as much" if own and ddp < 1000 * own else ""
    return f"{_size(own)} (DDP: {_size(ddp)}{times})"


def _size(nbytes: float) -> str:
    for unit in "B", "kB", "MB", "GB":
        if nbytes < 999.5:
            return f"{nbytes:.3g} {unit}"
        nbytes /= 1000
    return f"{nbytes:,.1f} TB"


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
