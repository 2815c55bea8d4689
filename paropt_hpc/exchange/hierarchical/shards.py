"""The compressor of one shard of a node's sum, and the messages to its peers on other nodes."""

from collections.abc import Sequence
from typing import Any, Protocol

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


class Shard(Protocol):
    """The compressor of one rank, for its shard of a gradient."""

    shares: list[slice]  # of all ranks of the node
    needs_host: bool  # whether it takes only NumPy vectors of float32
    delay: int  # the steps over which `add_unsent` must be spread, so that it is no outlier

    @property
    def is_warm(self) -> bool:
        """Whether the last step came after any warm-up."""

    def average(self, own: Array) -> int:
        """Replace the shard by the mean of the peers; return the bytes sent."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state, without copies."""

    def load_state_dict(self, state: dict[str, Any]) -> bool:
        """Restore a state if it fits, and return whether it does."""

    def add_unsent(self, own: NDArray[np.float32]) -> None:
        """Add what the residuals of this rank still owe to the mean."""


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
