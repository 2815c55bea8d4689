"""Gossip on exact messages of the same step, which needs no public copies.

With momentum, the weighted sum of `neighbor_exchange` cannot serve: it rounds even if all ranks
agree, and momentum would turn these errors into a drift of the mean. Differences of equal values
are exactly zero.
"""

from collections.abc import Iterator

import numpy as np

from paropt_hpc.comm import Communicator, PushTopology, Topology
from paropt_hpc.comm.gossip._neighbor_transfer import NeighborTransfer
from paropt_hpc.comm.topology import Neighbors
from paropt_hpc.gossip.native_step import MAX_WORKSPACE_BYTES as _MAX_WORKSPACE_BYTES
from paropt_hpc.gossip.native_step import Layout, Params, as_vector, native_step, scaled
from paropt_hpc.gossip.weights import Rule
from paropt_hpc.kernels import _gossip
from paropt_hpc.kernels.arrays import Array


class _InSegments:
    """Mixes in segments, so that the memory does not grow with the number of neighbors."""

    def __init__(
        self, comm: Communicator, topology: Topology | PushTopology, rule: Rule, params: Array
    ) -> None:
        self._transport, self._momentum = comm._transport, rule.momentum
        period = range(topology.period)
        self._steps = [scaled(topology.neighbors(comm.rank, step), rule.gain) for step in period]
        degree = max(1, *map(topology.max_degree, period))
        self._segment = _MAX_WORKSPACE_BYTES // (degree * params.dtype.itemsize)
        layout = Layout(
            params.size,
            params.dtype,
            rule.momentum,
            calls=-(-params.size // self._segment),
            workspace_bytes=_MAX_WORKSPACE_BYTES,
        )
        self._native = native_step(comm, topology, self._steps, layout)
        rows = 0 if self._native else max(len(step.sources) for step in self._steps)
        self._arrived = np.empty((rows, min(self._segment, params.size)), params.dtype)

    def _exchanged(self, host: Array, neighbors: Neighbors) -> Iterator[tuple[slice, Array]]:
        """Yield the entries of each segment, and a row with the values of each source."""
        for at in range(0, host.size, self._segment):
            own = host[entries := slice(at, at + self._segment)]
            rows = self._arrived[: len(neighbors.sources), : own.size]
            incoming = dict(zip(neighbors.sources, rows, strict=True))
            NeighborTransfer(
                self._transport, own, neighbors.targets, incoming, counted=own.nbytes
            ).wait()
            yield entries, rows


class ExactMixing(_InSegments):
    """Gossip with momentum, on a topology that stays the same."""

    def mix(self, params: Params, velocity: Array) -> None:
        """Extrapolate, and move toward the neighbors; both vectors change in place."""
        if self._native:
            self._native.take(params, velocity)
            return
        with as_vector(params) as host:
            _gossip.extrapolate(host, velocity, self._momentum)
            for entries, rows in self._exchanged(host, now := self._steps[0]):
                neighbors = [(row, None, w) for row, w in zip(rows, now.weights, strict=True)]
                _gossip.pull(host[entries], host[entries], 0, neighbors, velocity[entries])


class PlainMixing(_InSegments):
    """The weighted sum of `neighbor_exchange`, also for lists and among only some of the ranks."""

    def __init__(
        self, comm: Communicator, topology: Topology | PushTopology, params: Array
    ) -> None:
        super().__init__(comm, topology, Rule(1.0, 1.0, 0.0), params)

    def mix(self, params: Params, step: int) -> None:
        """Replace the parameters by their weighted sum with those of the neighbors."""
        now = self._steps[step := step % len(self._steps)]
        if self._native:
            self._native.take(params, None, step)
            return
        with as_vector(params) as host, np.errstate(all="ignore"):
            for entries, rows in self._exchanged(host, now):
                if now.sources or now.targets:
                    host[entries] *= host.dtype.type(now.own_weight)
                for row, weight in zip(rows, now.weights, strict=True):
                    host[entries] += np.multiply(row, host.dtype.type(weight), out=row)
