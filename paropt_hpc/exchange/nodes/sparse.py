"""Hierarchical Top-k: a sparse all-reduce of one message per node.

The ranks of a node sum their gradients, each its share, and select from that sum together. Their
leader sends the entries as a single message, so a link carries exactly what it would with one rank
per node. A message per share would multiply the headers and packets by the number of shares.
"""

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm._node import nodes_of
from paropt_hpc.compress._arithmetic import scale
from paropt_hpc.exchange._sparse_device import nonzero
from paropt_hpc.exchange.exchange import Span
from paropt_hpc.exchange.nodes.layout import Nodes
from paropt_hpc.exchange.nodes.leaders import NodeLeaders
from paropt_hpc.exchange.nodes.top_k import VECTORS, Entries, NodeTopK, without_shares
from paropt_hpc.exchange.sparse_schemes import SparseResult, SumMemory
from paropt_hpc.kernels import device
from paropt_hpc.kernels import message as messages
from paropt_hpc.kernels.arrays import Scratch, copied, like, placed, to_host
from paropt_hpc.kernels.memory import memory_of

Reduce = Callable[[Communicator, tuple[Any, ...], SumMemory], SparseResult]


class NodeMean:
    """The steps and the state of a started compressor; creation is collective.

    Attributes
    ----------
    loaded : dict
        A state of any layout, which the next step distributes over the node; else empty.
    """

    def __init__(
        self, comm: Communicator, nodes: Nodes, top_k: NodeTopK, scheme: str, reduce: Reduce
    ) -> None:
        self._comm, self._top_k, self._scheme, self._reduce = comm, top_k, scheme, reduce
        self._leaders, self._leads = NodeLeaders(comm, nodes), nodes.local_rank == 0
        self._layout = nodes.checksum
        self._from_leader, self._sum = nodes.shares_of(top_k.n, sender=0), Scratch()
        self._memory = SumMemory()
        self.loaded: dict[str, Any] = {}

    def takes_lists(self) -> bool:
        """Return whether `average` takes lists of arrays for both vectors; local."""
        top_k = self._top_k
        if device.is_device(top_k.residual):
            return False
        return self._leaders.takes_lists(top_k.shares, top_k.n * top_k.residual.itemsize)

    def average(self, source: Any, target: Any, span: Span) -> None:
        """Write the mean of what the nodes send; collective. Only lists may differ."""
        top_k, transport = self._top_k, self._comm._transport
        if not isinstance(source, list):
            memory_of(top_k.residual).check_array(
                "gradient", source, (top_k.residual.dtype,), writable=True, length=top_k.n
            )
        transport.begin()
        if transport.checks:
            with transport.collective("sparse_allreduce", f"hierarchical, {top_k.n} entries"):
                pass
        with self._leaders:
            if self.loaded:
                self._distribute()
            own = self._leaders.reduce(source, top_k.shares)
            with span("compress"):
                entries = top_k.take_from_node(own, span)
            self._between_nodes(entries, target, span)

    def _between_nodes(self, entries: Entries, target: Any, span: Span) -> None:
        top_k, leaders = self._top_k, self._leaders
        out, on_gpu = target, device.is_device(top_k.residual)
        if isinstance(target, list):
            out = self._sum.take(top_k.n * self._leads, top_k.residual.dtype, np)
        indices, lost = dropped = entries  # the other ranks need only their sizes and dtypes
        if self._leads:
            with leaders.communicator() as among:
                with span("compress"):
                    message, lost = top_k.message_of(entries)
                factor = 1 if on_gpu else 1 / self._comm.size
                arguments = message, out, self._scheme, "sum", None, factor
                result = self._reduce(among, arguments, self._memory)
            dropped = result.dropped_indices, result.dropped_values
        if on_gpu:
            self._spread_entries(target, entries)
        else:
            leaders.gather(target, self._from_leader, out)
        if top_k.quantizes:
            leaders.broadcast(lost)
            top_k.add_to_residual(indices, lost)
        if self._scheme == "reselect":
            top_k.add_to_residual(*leaders.broadcast_ragged(*dropped))

    def _spread_entries(self, total: Any, like_these: Entries) -> None:
        """Turn the leader's sum into the mean on all GPUs of the node, without sending zeros."""
        entries = nonzero(total)[:2] if self._leads else like_these
        indices, values = self._leaders.broadcast_ragged(*entries)
        scale(values, 1 / self._comm.size)
        if not self._leads:
            device.clear(total)
        total[indices] = values

    def _distribute(self) -> None:
        """Sum the loaded vectors over the node. On the same layout that only adds zeros."""
        top_k, saved = self._top_k, without_shares(placed(self.loaded, to_host))["compressor"]
        for name in filter(top_k.state_dict().__contains__, VECTORS):
            whole = np.empty(top_k.n, top_k.residual.dtype)
            whole[:] = saved.get(name, 0)
            saved[name] = like(self._leaders.reduce(whole, top_k.shares), top_k.residual)
        top_k.load_state_dict(saved)
        self.loaded = {}

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, without copies; local."""
        if self.loaded:
            return self.loaded
        top_k, counters = self._top_k, self._top_k.state_dict()
        share = {name: counters.pop(name) for name in VECTORS if name in counters}
        share |= {"start": top_k.share.start, "entries": top_k.n, "layout": self._layout}
        if self._scheme == "reselect" and self._memory.bounds is not None:
            share["bounds"] = self._memory.bounds
        return {"compressor": counters, "share": share}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state of any sparse exchange; local, but every rank must load one."""
        self._top_k.load_counters(state["compressor"])
        self.loaded = placed(state, copied)
        share = self.loaded.get("share", {})
        fits = "bounds" in share and share["layout"] == self._layout
        self._memory = SumMemory(to_host(share["bounds"]) if fits else None)


def link_bytes(comm: Communicator, n: int, dtype: Any, density: float) -> tuple[int, int]:
    """Estimate the bytes that the largest node sends in a step: by ranks, and by nodes; local.

    Every message reaches every other node once, unless a dense all-reduce sends less.
    """
    nodes, dtype = nodes_of(comm), np.dtype(dtype)
    dense = 2 * (len(nodes) - 1) * n * dtype.itemsize // len(nodes)
    each = (len(nodes) - 1) * messages.max_bytes(n, min(n, math.ceil(density * n)), dtype)
    return min(dense, max(map(len, nodes)) * each), min(dense, each)
