"""Plain hierarchical gossip of all nodes in one process, by the package's weights and kernels."""

from collections.abc import Sequence

import numpy as np

from paropt_hpc.comm import topology
from paropt_hpc.gossip.hierarchical import ShardGraph
from paropt_hpc.gossip.options import Options
from paropt_hpc.gossip.stable_weights import default_momentum
from paropt_hpc.kernels import few_bits, gossip


class SimulatedGossip:
    """Mixes a row for each node, as an `Averager` with these options mixes the nodes' means."""

    def __init__(
        self,
        graph: str,
        sizes: Sequence[int],
        start: np.ndarray,
        *,
        bits: int = 4,
        overlap: bool = False,
        mixing_momentum: float | None = None,
        exact: bool = False,
        pairwise_weights: bool = False,
    ) -> None:
        of_nodes = topology.make(graph, len(sizes))
        if mixing_momentum is None:
            mixing_momentum = 0 if exact else default_momentum(of_nodes, bits, overlap)
        options = Options(of_nodes, bits, overlap, mixing_momentum, True, exact, pairwise_weights)
        nodes = [one.tolist() for one in np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])]
        of_ranks = ShardGraph(of_nodes, nodes, options.is_pairwise)
        self._sources = [of_nodes.neighbors(node).sources for node in range(len(sizes))]
        self._weights = [of_ranks.neighbors(ranks[0]).weights for ranks in nodes]
        self._rule = options.checked(0).rule(sizes)
        self._bits, self._overlap = bits, overlap
        self._copies = np.tile(start, (len(sizes), 1))
        self._velocities = np.zeros_like(self._copies)
        self._message = np.empty(few_bits.nbytes(start.size, bits), np.uint8)

    def __call__(self, rows: np.ndarray) -> None:
        """Take a step, in place."""
        phases = self._publish, self._pull
        for phase in reversed(phases) if self._overlap else phases:
            for node, row in enumerate(rows):
                phase(node, row)

    def _publish(self, node: int, row: np.ndarray) -> None:
        momentum = {"velocity": self._velocities[node], "momentum": self._rule.momentum}
        copy = self._copies[node]
        gossip.publish(row, copy, self._rule.share, self._bits, self._message, **momentum)

    def _pull(self, node: int, row: np.ndarray) -> None:
        edges, rule = zip(self._sources[node], self._weights[node], strict=True), self._rule
        others = [(self._copies[other], None, rule.gain * weight) for other, weight in edges]
        gossip.pull(row, self._copies[node], 0, others, self._velocities[node], rule.retention)
