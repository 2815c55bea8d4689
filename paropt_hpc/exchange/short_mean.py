"""The exact mean of a few numbers, which travel beside the first messages of a compressed step.

Each node sends its sum straight to all others, which takes one round on any number of nodes. An
all-reduce takes several, and MPI need not advance it during the step.
"""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.transfers.point_to_point import Message, post
from paropt_hpc.exchange.hierarchical.layout import Nodes, leaders_of
from paropt_hpc.exchange.hierarchical.node_sum import NodeSum

_OPERATION = "allreduce"
_MAX_BYTES = 1 << 16  # that a node sends; beyond them, the fewer bytes of an all-reduce count

Values = NDArray[np.float64]


class ShortMean:
    """Averages vectors of `size` float64, with the same bits on all ranks."""

    def __init__(self, comm: Communicator, size: int) -> None:
        self._comm, self._nodes = comm, Nodes(leaders_of(comm), comm.rank)
        self._node, self._shards = NodeSum(comm, self._nodes), self._nodes.shards_of(size, sender=0)
        self._leaders = sorted(set(self._nodes.leaders))
        self._bytes = (len(self._leaders) - 1) * 8 * size
        has_network = comm.shape.nodes > 1 or comm.transport.options.link is not None
        self._is_direct = comm.transport.has_mpi and has_network and self._bytes <= _MAX_BYTES

    def begin(self, values: Values) -> Callable[[], object]:
        """Return the function that waits, and then has replaced the values; both are collective."""
        if not self._is_direct:
            return self._comm.iallreduce(values, "mean").wait
        if self._nodes.local_size > 1:
            with self._node:
                self._node.reduce(values, self._shards)
        if self._nodes.local_rank:
            return partial(self._spread, values)
        transport, own = self._comm.transport, self._comm.rank
        began, sums = transport.begin(), np.tile(values, (len(self._leaders), 1))
        buffers = dict(zip(self._leaders, sums.view(np.uint8), strict=True))
        sent = buffers.pop(own)
        with transport.guard:
            message = post(transport, Tag.SHORT, [(to, sent) for to in buffers], [*buffers.items()])
        transport.count_start(_OPERATION, began, self._bytes, self._bytes)
        return partial(self._end, message, sums, values)

    def _end(self, message: Message, sums: Values, values: Values) -> None:
        patience = self._node.outlasting(stages=1) if self._nodes.local_size > 1 else nullcontext()
        with self._node, patience, self._comm.transport.guard:
            message.wait(_OPERATION)
        with np.errstate(all="ignore"):  # unlike `sum`, this has one order on all processors
            np.divide(np.add.accumulate(sums)[-1], self._comm.size, out=values)
        self._spread(values)

    def _spread(self, values: Values) -> None:
        if self._nodes.local_size > 1:
            with self._node:
                self._node.gather(values, self._shards)
