"""Gossip between nodes, as BlueFog's ``hierarchical_neighbor_allreduce`` (Ying et al., 2021).

The ranks of a node average exactly. Each then mixes one share of the vector with the ranks that
have the same share on the neighboring nodes, and the node gathers the shares.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from paropt_hpc._deprecation import logger
from paropt_hpc.comm import Communicator, PushTopology, Topology
from paropt_hpc.comm._node import gather_in_node, nodes_of
from paropt_hpc.comm.topology import TOPOLOGIES, Neighbors, make
from paropt_hpc.exchange.nodes.layout import Nodes, leaders_of
from paropt_hpc.exchange.nodes.node_sum import NodeSum
from paropt_hpc.exchange.owners import ranges_of
from paropt_hpc.exchange.placement import on_gpu
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array, copy_to_device, like, to_host
from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.kernels.memory import FLOATS


def named_graph(name: str, comm: Communicator, hierarchical: bool | None) -> Topology:
    """Return a topology of the ranks or of the nodes, whose number may change in a requeue."""
    count = comm.shape.nodes if hierarchical else comm.size
    if hierarchical and name == "hypercube" and count.bit_count() > 1:
        if comm.rank == 0:
            logger(__name__).warning(
                "paropt: a hypercube needs a power of two, so the %d nodes form a mesh", count
            )
        name = "mesh"
    return make(name, count)


def messages_per_link(topology: Any, nodes: Sequence[Sequence[int]]) -> tuple[float, float]:
    """Return how many leave the busiest node in a step: by ranks, and on such a graph of nodes."""

    def busiest(graph: Any, node_of: dict[int, int]) -> float:
        leaving = Counter(
            node
            for step in range(graph.period)
            for rank, node in node_of.items()
            for target in graph.neighbors(rank, step).targets
            if node_of[target] != node
        )
        return float(max(leaving.values(), default=0) / graph.period)

    name = topology.name if topology.name in TOPOLOGIES.keys() - {"hypercube"} else "mesh"
    by_ranks = busiest(topology, {rank: node[0] for node in nodes for rank in node})
    return by_ranks, busiest(make(name, len(nodes)), {i: i for i in range(len(nodes))})


class ShareGraph:
    """A graph of nodes, as a topology of the ranks that have a share.

    A node with more ranks moves less, by the ratio of the smallest node's ranks to its own. The
    moves then cancel over the ranks whenever they would over equal nodes, also on directed graphs.
    """

    def __init__(self, graph: Topology | PushTopology, nodes: Sequence[Sequence[int]]) -> None:
        self._graph, self._nodes, self._smallest = graph, nodes, min(map(len, nodes))
        self._places = {
            rank: (node, local) for node, own in enumerate(nodes) for local, rank in enumerate(own)
        }
        self.size, self.period, self.name = len(self._places), graph.period, graph.name
        self.max_degree = graph.max_degree

    def neighbors(self, rank: int, step: int = 0) -> Neighbors:
        """Return the ranks with the same share on the neighboring nodes."""
        node, local = self._places[rank]
        if local >= self._smallest:
            return Neighbors((), (), 1.0, ())
        targets, sources, own_weight, weights = self._graph.neighbors(node, step)
        scale = self._smallest / len(self._nodes[node])
        return Neighbors(
            tuple(self._nodes[other][local] for other in targets),
            tuple(self._nodes[other][local] for other in sources),
            scale * own_weight + (1 - scale),
            tuple(scale * weight for weight in weights),
        )


class NodeGossip:
    """What the ranks of a node do together, for vectors of n entries; all methods are collective.

    Attributes
    ----------
    graph : ShareGraph
    share : slice
        The entries that this rank mixes; empty if its node has more ranks than there are shares.
    layout : int
        A checksum of which ranks share a node.
    key : str
        Names the state of this share: `Strategy.reshard` averages all arrays of one name.
    gpu : int or None
        Where the node sums; with None, which is so on all ranks or on none, on the host.
    """

    gpu: int | None = None

    def __init__(self, comm: Communicator, graph: Topology | PushTopology, n: int) -> None:
        nodes = Nodes(leaders_of(comm) if comm.shape.nodes > 1 else [0] * comm.size, comm.rank)
        self._comm, self._peers, self._local_size = comm, NodeSum(comm, nodes), nodes.local_size
        self.graph: Any = ShareGraph(graph, nodes_of(comm))
        self._shares, self.share = nodes.shares_of(n), nodes.share_of(n)
        self._one_each = [slice(local, local + 1) for local in range(nodes.local_size)]
        self.layout = nodes.checksum
        self.key = nodes.key

    def takes_lists(self, nbytes: int) -> bool:
        """Return whether `mix` takes a list of arrays for the vector; local."""
        return self._local_size < self._comm.size and self._peers.takes_lists(self._shares, nbytes)

    def mix(self, vector: Array, between_nodes: Callable[[Array], None]) -> None:
        """Replace a vector by the mean of the node, mixed with those of its neighbors."""
        if self._local_size == self._comm.size:
            self._comm.allreduce(vector, "mean")
            return
        with self._share_of_sum(vector, self._shares, self._local_size) as own:
            if own.size:
                with self._peers.outlasting(stages=1):
                    between_nodes(own)

    def average(self, vector: Array, divisor: float | None = None) -> None:
        """Replace a vector by its sum over the node, divided by default by the number of ranks."""
        shares = ranges_of(vector.size, self._local_size, ROW)
        with self._share_of_sum(vector, shares, divisor or self._local_size):
            pass

    def average_gradients(self, gradient: Array, samples: int) -> int:
        """Replace a gradient by the mean over the samples of the node; return their number."""
        counts = np.full(self._local_size, samples, np.float64)
        with self._peers:
            gather_in_node(self._comm, counts, self._one_each)
        total = int(counts.sum())
        if (counts == samples).all():
            self.average(gradient)
        else:
            gradient[:] = samples and gradient * samples  # without samples it may be NaN
            self.average(gradient, total)
        return total

    def average_state(self, state: dict[str, Any], params: Array) -> dict[str, Any]:
        """Return the node's mean of the arrays of an optimizer, and the largest of its numbers."""
        # A rank that has not had a sample yet has no arrays.
        forms = {
            name: [one.shape, one.dtype.str] if hasattr(one, "shape") else one
            for name, one in state.items()
            if type(one) in (int, float) or (getattr(one, "ndim", 0) > 0 and one.dtype.kind == "f")
        }
        texts, mean = self._comm.gather_texts(json.dumps(forms)), dict(state)
        of_node = [json.loads(texts[rank]) for rank in self._comm.node_ranks]
        for name in sorted({name for one in of_node for name in one}):
            mean[name] = form = max(one[name] for one in of_node if name in one)
            if isinstance(form, list):
                values = to_host(state[name]).copy() if name in state else np.zeros(*form)
                self.average(values.reshape(-1))
                mean[name] = like(values, params)
        return mean

    @contextmanager
    def _share_of_sum(self, vector: Array, shares: list[slice], divisor: float) -> Iterator[Array]:
        """Yield this rank's share of the divided sum, and then gather all shares in the vector."""
        if self.gpu is not None and vector.dtype in FLOATS:
            with on_gpu(vector, self.gpu) as there, self._peers:
                device.divide(own := self._peers.reduce(there, shares), divisor)
                yield own
                self._peers.gather(there, shares)
            return
        host: Array = vector if isinstance(vector, list) else to_host(vector)
        with self._peers:
            own = self._peers.reduce(host, shares)
            with np.errstate(all="ignore"):
                own /= divisor
            yield own
            self._peers.gather(host, shares, own)
        if host is not vector:
            copy_to_device(host, vector)
