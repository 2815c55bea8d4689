"""The state of Top-k by nodes, in which each rank of a node keeps one share of the residual."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.exchange.hierarchical.node_sum import NodeSum
from paropt_hpc.exchange.topk.base import without_shares
from paropt_hpc.exchange.topk.sender import Sender
from paropt_hpc.kernels.arrays import copied, like, placed, to_host


class NodeState:
    """Saves and loads a sender whose residual covers this rank's shard of `n` entries.

    Attributes
    ----------
    loaded : dict
        A state of any layout, which the next step must `distribute`; else empty.
    """

    def __init__(self, node: NodeSum, sender: Sender, shards: list[slice], n: int) -> None:
        self._node, self._sender, self._shares, self._n = node, sender, shards, n
        self.loaded: dict[str, Any] = {}

    @property
    def residual(self) -> NDArray[Any] | None:
        """The residual of this rank alone: None once it is part of the node's."""
        return self.loaded.get("compressor", {}).get("residual")

    def distribute(self) -> None:
        """Sum the loaded residuals over the node. On the same layout that only adds zeros."""
        saved = without_shares(placed(self.loaded, to_host))["compressor"]
        own = self._sender.residual
        whole = saved["residual"] if "residual" in saved else np.zeros(self._n, own.dtype)
        whole = np.asarray(whole, own.dtype).reshape(self._n)  # `loaded` is a copy
        saved["residual"] = like(self._node.reduce(whole, self._shares), own)
        self._sender.load_state_dict(saved)
        self.loaded = {}

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, without copies; local."""
        if self.loaded:
            return self.loaded
        nodes, counters = self._node.nodes, self._sender.state_dict()
        shard = {"residual": counters.pop("residual")}
        start = self._shares[nodes.local_rank].start
        shard |= {"start": start, "entries": self._n, "layout": nodes.checksum}
        return {"compressor": counters, "share": shard}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state of any sparse exchange; local, but every rank must load one."""
        self._sender.load_counters(state["compressor"])
        self.loaded = placed(state, copied)
