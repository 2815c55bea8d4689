"""Gossip between nodes, as BlueFog's ``hierarchical_neighbor_allreduce`` (Ying et al., 2021).

The ranks of a node average exactly. Each then mixes one shard of the vector with the ranks that
have the same shard on the neighboring nodes, and the node gathers the shards.
"""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gpu.nccl import Nccl
from paropt_hpc.comm.gpu.route_choice import connect
from paropt_hpc.comm.intra_node import gather_in_node, nodes_of
from paropt_hpc.comm.topology import TOPOLOGIES, Neighbors, make
from paropt_hpc.exchange.hierarchical.layout import Nodes, leaders_of
from paropt_hpc.exchange.hierarchical.node_sum import NodeSum
from paropt_hpc.exchange.reduce_scatter import ranges_of
from paropt_hpc.exchange.state_placement import on_gpu
from paropt_hpc.gossip.mixer import Graph, Mixer, MixerWrapper
from paropt_hpc.gossip.options import warn_once
from paropt_hpc.kernels.array_list import is_list
from paropt_hpc.kernels.arrays import Array, copy_to_device, like, to_host
from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.kernels.memory import FLOATS


def messages_per_link(topology: Any, nodes: Sequence[Sequence[int]]) -> tuple[float, float]:
    """Return the messages that the busiest node sends in a step, without and with hierarchical."""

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


class ShardGraph:
    """A topology of ranks that joins the ranks with the same shard on neighboring nodes.

    A node with more ranks moves less, by the ratio of the smallest node's ranks to its own. The
    moves then cancel over the ranks whenever they would over equal nodes, also on directed graphs.
    With `pairwise`, the smaller end of each edge takes the place of the smallest node, as in the
    Metropolis-Hastings rule. That needs symmetric weights, and raises no eigenvalue of I - W above
    the largest on equal nodes.
    """

    def __init__(
        self, graph: Graph, nodes: Sequence[Sequence[int]], pairwise: bool = False
    ) -> None:
        self._graph, self._nodes, self._smallest = graph, nodes, min(map(len, nodes))
        self._places = {
            rank: (node, local) for node, own in enumerate(nodes) for local, rank in enumerate(own)
        }
        self.size, self.period, self.name = len(self._places), graph.period, graph.name
        self.max_degree, self._pairwise = graph.max_degree, pairwise

    def neighbors(self, rank: int, step: int = 0) -> Neighbors:
        """Return the ranks with the same shard on the neighboring nodes."""
        node, local = self._places[rank]
        if local >= self._smallest:
            return Neighbors((), (), 1.0, ())
        targets, sources, own_weight, weights = self._graph.neighbors(node, step)
        size = len(self._nodes[node])
        if self._pairwise:
            scales = [min(1, len(self._nodes[other]) / size) for other in sources]
            own_weight += sum((1 - scale) * w for scale, w in zip(scales, weights, strict=True))
        else:
            scales = [scale := self._smallest / size] * len(sources)
            own_weight = scale * own_weight + (1 - scale)
        return Neighbors(
            tuple(self._nodes[other][local] for other in targets),
            tuple(self._nodes[other][local] for other in sources),
            own_weight,
            tuple(scale * w for scale, w in zip(scales, weights, strict=True)),
        )


def warn_of_small_node(comm: Communicator) -> None:
    """Warn if the smallest node takes more than half of the weight from some edges."""
    sizes = [len(node) for node in nodes_of(comm)]
    if 2 * min(sizes) < max(sizes):
        warn_once(
            comm,
            f"the smallest node has {min(sizes)} of the {max(sizes)} ranks of the largest, which "
            "slows the gossip between all nodes; spread the ranks evenly, or on a ring or a mesh "
            "set pairwise_weights or exact, with which a node weakens only its own edges",
        )


def nodes_for_gossip(comm: Communicator) -> Nodes:
    """Return the layout of the ranks, in which a single node is one node."""
    return Nodes(leaders_of(comm) if comm.shape.nodes > 1 else [0] * comm.size, comm.rank)


class HierarchicalMixer(MixerWrapper):
    """Averages a vector over the node, and lets an inner mixer mix this rank's shard of it.

    The node sums on `gpu`, or with None, which is so on all ranks or on none, on the host.

    Attributes
    ----------
    regrouped : bool
        Whether a state from another layout of the ranks was loaded, and no step has followed.
    shares_with_gaps : list of slice
        If it has a `spread`, those of the node's ranks in such a vector.
    """

    regrouped = False
    shares_with_gaps: list[slice]

    def __init__(self, inner: Mixer, node: NodeSum, params: Array, gpu: int | None) -> None:
        self.inner, self._node, self._gpu = inner, node, gpu
        self._comm, self._nodes, self._local_size = node.comm, node.nodes, node.nodes.local_size
        self._shares = node.nodes.shards_of(params.size)
        self._one_each = [slice(local, local + 1) for local in range(self._local_size)]
        self._is_alone = self._local_size == self._comm.size

    def mix(self, params: Array, step: int) -> None:
        """Replace a vector by the mean of the node, mixed with those of its neighbors."""
        if self._is_alone:
            self._comm.allreduce(params, "mean")
        elif self.spread is not None and params.size == self.spread.size:
            self._through_shards(params, self.shares_with_gaps, self._local_size, step)
        else:
            self._through_shards(params, self._shares, self._local_size, step)
        self.regrouped = False

    def follow(self, topology: Graph) -> None:
        """Keep the graph of the start."""

    def restart(self, params: Array) -> None:
        """Start anew from this rank's shard of the parameters."""
        self.inner.restart(params[self._shares[self._nodes.local_rank]])

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank's shard, and the layout that it belongs to."""
        if self.regrouped:  # without a layout, the ranks that load this state regroup too
            return {}
        return {"layout": self._nodes.checksum, self._nodes.key: self.inner.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state of this rank's shard, or on another layout start anew."""
        self.regrouped = state.get("layout") != self._nodes.checksum
        self.inner.load_state_dict({} if self.regrouped else state.get(self._nodes.key, {}))

    def average(self, vector: Array, divisor: int | None = None) -> None:
        """Replace a vector by its sum over the node, divided by default by the number of ranks."""
        shards = ranges_of(vector.size, self._local_size, ROW)
        self._through_shards(vector, shards, divisor or self._local_size)

    def average_gradients(self, gradient: Array, samples: int) -> int:
        """Replace a gradient by the mean over the samples of the node; return their number."""
        counts = np.full(self._local_size, samples, np.float64)
        with self._node:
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

    def _through_shards(
        self, vector: Array, shards: list[slice], divisor: int, step: int | None = None
    ) -> None:
        """Sum over the node and divide; with a `step`, mix the shards before they are gathered."""
        if self._gpu is not None and vector.dtype in FLOATS:
            with on_gpu(vector, self._gpu) as there, self._node, self._planned(there):
                own = self._node.reduce(there, shards, divisor)
                self._mix_and_gather(own, there, shards, step)
            return
        host: Array = vector if is_list(vector) else to_host(vector)
        with self._node:
            own = self._node.reduce(host, shards, divisor)
            self._mix_and_gather(own, host, shards, step)
        if host is not vector:
            copy_to_device(host, vector)

    @contextmanager
    def _planned(self, vector: Array) -> Iterator[None]:
        """With NCCL, only enqueue the block's work, and wait once.

        The node agrees here, and neighbors when they compare the sizes of their messages. An
        agreement of all ranks would let every node wait for the slowest.
        """
        route = connect(self._comm.transport, vector)
        if self._local_size == 1 or not isinstance(route, Nccl):
            yield
            return
        self._comm.transport.begin()
        route.agree_in_node(f"gossip on {vector.size} {vector.dtype.name}")
        with route.step("neighbor_exchange", vector):
            yield

    def _mix_and_gather(
        self, own: Array, out: Array, shards: list[slice], step: int | None
    ) -> None:
        if step is not None and own.size:
            with self._node.outlasting(stages=1):
                self.inner.mix(own, step)
        self._node.gather(out, shards, own)
