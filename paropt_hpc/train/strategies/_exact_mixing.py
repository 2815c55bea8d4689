"""Gossip with momentum on exact messages of the same step, which needs no public copies.

`neighbor_exchange` cannot serve: its weighted sum rounds even if all ranks agree, and momentum
would turn these errors into a drift of the mean. Differences of equal values are exactly zero.
"""

import numpy as np

from paropt_hpc.comm import Communicator, PushTopology, Topology
from paropt_hpc.comm.gossip._neighbor_transfer import NeighborTransfer
from paropt_hpc.kernels import _gossip
from paropt_hpc.kernels.arrays import Array, copy_to_device, to_host
from paropt_hpc.train.strategies._mixing_weights import Rule

_MAX_WORKSPACE_BYTES = 32 * 1024 * 1024


class ExactMixing:
    """Mixes in segments, so that the memory does not grow with the number of neighbors."""

    def __init__(
        self, comm: Communicator, topology: Topology | PushTopology, rule: Rule, params: Array
    ) -> None:
        self._transport, self._momentum = comm._transport, rule.momentum
        neighbors = topology.neighbors(comm.rank)
        self._targets, self._sources = neighbors.targets, neighbors.sources
        self._weights = [rule.gain * weight for weight in neighbors.weights]
        self._segment = _MAX_WORKSPACE_BYTES // (topology.max_degree() * params.dtype.itemsize)
        self._arrived = np.empty(
            (len(self._sources), min(self._segment, params.size)), params.dtype
        )

    def mix(self, params: Array, velocity: Array) -> None:
        """Extrapolate, and move toward the neighbors; both vectors change in place."""
        host = to_host(params)
        _gossip.extrapolate(host, velocity, self._momentum)
        for at in range(0, host.size, self._segment):
            own = host[at : at + self._segment]
            rows = self._arrived[:, : own.size]
            incoming = dict(zip(self._sources, rows, strict=True))
            NeighborTransfer(
                self._transport, own, self._targets, incoming, counted=own.nbytes
            ).wait()
            neighbors = [(row, None, w) for row, w in zip(rows, self._weights, strict=True)]
            _gossip.pull(own, own, 0, neighbors, velocity[at : at + own.size])
        copy_to_device(host, params)
