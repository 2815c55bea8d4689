"""A short all-reduce between node leaders, by the messages of gossip itself.

`Communicator.allreduce` cannot serve amid a step. Another thread may rightly be in a collective
while ranks gossip. And if some ranks have taken fewer steps, the mean of their `finish` would meet
this sum, and a mismatch of sizes would hide the error about the steps.
"""

import time
from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core._tags import Tag
from paropt_hpc.comm.core.buffers import as_bytes
from paropt_hpc.comm.transfers.point_to_point import post

_OPERATION = "allreduce"


def rounds_of(index: int, count: int) -> Iterator[tuple[list[int], list[int], bool]]:
    """Yield the targets and the sources of each round, and whether the own values stay in the sum.

    This is recursive doubling, where members beyond a power of two hand their values to others
    (Thakur, Rabenseifner and Gropp, 2005).
    """
    doubling = 1 << count.bit_length() - 1
    if index >= doubling:
        yield [index - doubling], [index - doubling], False
        return
    beyond = [index + doubling] if index + doubling < count else []
    yield [], beyond, True
    for bit in range(doubling.bit_length() - 1):
        yield [index ^ 1 << bit], [index ^ 1 << bit], True
    yield beyond, [], True


def leader_sum(
    comm: Communicator, leaders: Sequence[int], values: NDArray[np.float32]
) -> NDArray[np.float32]:
    """Return the sum over these ranks, bitwise identical on all of them; only they call it."""
    transport = comm.transport
    began = transport.begin()
    sent = received = 0
    for targets, sources, adds in rounds_of(leaders.index(comm.rank), len(leaders)):
        arrived = np.empty_like(values)
        sends = [(leaders[one], as_bytes(values)) for one in targets]
        receives = [(leaders[one], as_bytes(arrived)) for one in sources]
        with transport.guard:
            post(transport, Tag.GOSSIP, sends, receives).complete(_OPERATION)
        if sources:
            values = values + arrived if adds else arrived
        sent += len(targets) * values.nbytes
        received += len(sources) * values.nbytes
    seconds = time.perf_counter() - began
    comm.traffic.record(_OPERATION, sent, received, seconds, seconds, begun=began)
    return values
