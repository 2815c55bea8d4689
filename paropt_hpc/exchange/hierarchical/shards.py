"""The messages of one shard of a node's sum to its peers on other nodes."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.hierarchical.layout import Nodes
from paropt_hpc.exchange.hierarchical.node_sum import NodeSum
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import (
    Array,
    to_host,
)

_NOTHING = np.empty(0, np.uint8)


def on_host(saved: Any) -> NDArray[Any]:
    """Return a vector of a state as NumPy's; a caller may have stored it as a list or a tensor."""
    return to_host(saved) if device.is_device(saved) else np.asarray(saved)


class NodePeers(NodeSum):
    """Adds the messages to this rank's peers in the other nodes, as `reduce_scatter.Peers`."""

    def __init__(self, comm: Communicator, nodes: Nodes) -> None:
        super().__init__(comm, nodes)
        self._ranks = nodes.alike(nodes.local_ranks)
        self.rank, self.size = self._ranks.index(comm.rank), len(self._ranks)

    def swap(self, outgoing: Sequence[Array], incoming: Sequence[Array]) -> None:
        """Send bytes to each peer, and fill a buffer from each; collective over the peers."""
        nothing = device.vector(incoming[0])[:0] if device.is_device(incoming[0]) else _NOTHING
        sent: list[Array] = [nothing] * self.comm.size
        filled = sent.copy()
        for rank, one, other in zip(self._ranks, outgoing, incoming, strict=True):
            sent[rank], filled[rank] = one, other
        with self.outlasting(stages=1):
            self.comm.swap(sent, filled)
