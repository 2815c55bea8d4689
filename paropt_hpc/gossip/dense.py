"""Gossip on uncompressed messages: the weighted sum of a vector and those of its neighbors.

With momentum, the weighted sum of `neighbor_exchange` cannot serve: it rounds even if all ranks
agree, and momentum would turn these errors into a drift of the mean. Differences of equal values
are exactly zero.
"""

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gossip.neighbor_exchange import NeighborTransfer, mix_shard
from paropt_hpc.comm.gpu import collectives
from paropt_hpc.comm.topology import Neighbors
from paropt_hpc.gossip.mixer import Graph, Mixer, Params, Rule, WithMomentum
from paropt_hpc.gossip.native_step import (
    MAX_WORKSPACE_BYTES,
    Layout,
    as_vector,
    max_degree,
    native_step,
    scaled,
)
from paropt_hpc.kernels import device, gossip
from paropt_hpc.kernels.array_list import is_list
from paropt_hpc.kernels.arrays import Array


class PlainMixer(Mixer):
    """Calls `Communicator.neighbor_exchange`; unless `on_gpu`, with a vector on the host."""

    def __init__(self, comm: Communicator, topology: Graph, on_gpu: bool = False) -> None:
        self._comm, self._topology, self._on_gpu = comm, topology, on_gpu

    def follow(self, topology: Graph) -> None:
        """Use this topology from now on."""
        self._topology = topology

    def mix(self, params: Array, step: int) -> None:
        """Replace the vector by the weighted sum."""
        if is_list(params) or (not self._on_gpu and device.is_device(params)):
            with as_vector(params) as host:
                return self.mix(host, step)
        self._comm.transport.exchanges -= 1  # this one counts as a step
        self._comm.neighbor_exchange(params, self._topology, step)
        return None


class ShardMixer(PlainMixer):
    """The same for a shard of a node's vector: only the ranks with that shard take part."""

    def mix(self, params: Array, step: int) -> None:
        """Replace the shard by the weighted sum."""
        mix = collectives.mix_shard if self._on_gpu else mix_shard
        mix(self._comm.transport, params, self._topology, step)


def segments(params: Array, topology: Graph) -> list[slice]:
    """Cut a vector, so that the memory for messages does not grow with the number of neighbors."""
    length = MAX_WORKSPACE_BYTES // (max_degree(topology) * params.dtype.itemsize)
    return [slice(at, min(at + length, params.size)) for at in range(0, params.size, length)]


class _InSegments(WithMomentum):
    def __init__(self, comm: Communicator, topology: Graph, rule: Rule, params: Array) -> None:
        super().__init__(rule.momentum, params)
        self._retention = rule.retention
        self._transport, self._segments = comm.transport, segments(params, topology)
        period, calls = range(topology.period), len(self._segments)
        self._steps = [scaled(topology.neighbors(comm.rank, step), rule.gain) for step in period]
        layout = Layout(
            params.size,
            params.dtype,
            rule.momentum,
            retention=rule.retention,
            calls=calls,
            workspace_bytes=MAX_WORKSPACE_BYTES,
        )
        self._native = None if self.on_gpu else native_step(comm, topology, self._steps, layout)
        rows = 0 if self._native else max(len(step.sources) for step in self._steps)
        row = self._segments[0].stop if calls else 0, params.dtype
        self._arrived: list[Array] = [
            device.empty(*row, params) if self.on_gpu else np.empty(*row) for _ in range(rows)
        ]

    def _exchanged(self, params: Array, now: Neighbors) -> Iterator[tuple[slice, Array, list[Any]]]:
        """Yield the place of each segment, its values, and those of each source."""
        for entries in self._segments:
            own, rows = params[entries], self._arrived[: len(now.sources)]
            rows = [row[: own.size] for row in rows]
            incoming = dict(zip(now.sources, rows, strict=True))
            NeighborTransfer(self._transport, own, now.targets, incoming, counted=own.nbytes).wait()
            yield entries, own, rows


class MomentumMixer(_InSegments):
    """Gossip with momentum, on a topology that stays the same."""

    def mix(self, params: Params, step: int) -> None:
        """Add the momentum, and move toward the neighbors."""
        if self._native:
            self._native.take(params, self.velocity)
            return
        with as_vector(params) as host:
            self._mix_by(gossip.extrapolate, gossip.pull, host)

    def _mix_by(self, extrapolate: Callable[..., Any], pull: Callable[..., Any], x: Array) -> None:
        velocity: Array = self.velocity
        extrapolate(x, velocity, self.momentum)
        for entries, own, rows in self._exchanged(x, now := self._steps[0]):
            neighbors = [[row, None, w] for row, w in zip(rows, now.weights, strict=True)]
            pull(own, own, 0, neighbors, velocity[entries], self._retention)


class ListMixer(_InSegments):
    """The weighted sum of `PlainMixer`, for a list of arrays on a periodic topology."""

    def __init__(self, comm: Communicator, topology: Graph, params: Array) -> None:
        super().__init__(comm, topology, Rule(1.0, 1.0, 0.0), params)

    def mix(self, params: Params, step: int) -> None:
        """Replace the parameters by their weighted sum with those of the neighbors."""
        now = self._steps[step := step % len(self._steps)]
        if self._native:
            self._native.take(params, None, step)
            return
        with as_vector(params) as host, np.errstate(all="ignore"):
            for _, own, rows in self._exchanged(host, now):
                if now.sources or now.targets:
                    own *= host.dtype.type(now.own_weight)
                for row, weight in zip(rows, now.weights, strict=True):
                    own += np.multiply(row, host.dtype.type(weight), out=row)
