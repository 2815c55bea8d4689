"""`_exact_mixing` and `_public_copies` with their state on a GPU, and bitwise the same results.

The state is in memory of our own, so CuPy is not needed. It belongs to the default stream, which
the kernels order by events with that of the parameters. A step has ended when it returns.
"""

from collections.abc import Iterator

import numpy as np

from paropt_hpc.comm import Communicator, PushTopology, Topology
from paropt_hpc.comm.gossip._neighbor_transfer import NeighborTransfer
from paropt_hpc.exchange.placement import write
from paropt_hpc.gossip.native_step import MAX_WORKSPACE_BYTES, scaled
from paropt_hpc.gossip.public_copies import _COUNT_BYTES, Copies
from paropt_hpc.gossip.weights import Rule
from paropt_hpc.kernels import device, few_bits
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.device import DeviceArray
from paropt_hpc.kernels.memory import memory_of


def max_degree(topology: Topology | PushTopology) -> int:
    """Return the most sources of any rank in any step, and at least 1."""
    return max(1, *map(topology.max_degree, range(topology.period)))


def _segments(params: Array, topology: Topology | PushTopology) -> Iterator[slice]:
    length = MAX_WORKSPACE_BYTES // (max_degree(topology) * params.dtype.itemsize)
    return (slice(at, at + length) for at in range(0, params.size, length))


def _check(params: DeviceArray, state: DeviceArray) -> None:
    if (params.size, params.dtype) != (state.size, state.dtype):
        raise ValueError(
            f"params must have {state.size} entries of {state.dtype} as at the start, got "
            f"{params.size} of {params.dtype}"
        )


class DeviceMixing:
    """As `ExactMixing`."""

    def __init__(
        self, comm: Communicator, topology: Topology | PushTopology, rule: Rule, params: DeviceArray
    ) -> None:
        self._transport, self._momentum = comm._transport, rule.momentum
        self._neighbors = scaled(topology.neighbors(comm.rank), rule.gain)
        self._segments = list(_segments(params, topology))
        length = params[self._segments[0]].size if self._segments else 0
        self._arrived = [
            device.empty(length, params.dtype, params) for _ in self._neighbors.sources
        ]

    def mix(self, params: DeviceArray, velocity: DeviceArray) -> None:
        """Extrapolate, and move toward the neighbors; both vectors change in place."""
        _check(params, velocity)
        kernels, (targets, sources, _, weights) = memory_of(params).kernels(), self._neighbors
        kernels.gossip_extrapolate(params, velocity, self._momentum)
        for entries in self._segments:
            own = params[entries]
            rows = [
                device.vector(row, device.view(own).stream)[: own.size] for row in self._arrived
            ]
            incoming = dict(zip(sources, rows, strict=True))
            NeighborTransfer(self._transport, own, targets, incoming, counted=own.nbytes).wait()
            neighbors = [[row, None, weight] for row, weight in zip(rows, weights, strict=True)]
            kernels.gossip_pull(own, own, 0, neighbors, velocity[entries])
        device.synchronize(device.view(params))


class DeviceCopies(Copies):
    """As `PublicCopies`. The counts come first in a message, where they are aligned for atomics."""

    def __init__(
        self,
        comm: Communicator,
        topology: Topology | PushTopology,
        rule: Rule,
        params: DeviceArray,
        *,
        bits: int,
        overlap: bool,
    ) -> None:
        super().__init__(comm, topology, bits, overlap)
        self._rule = rule
        count = 1 + max(len(step.sources) for step in self._steps)
        nbytes = few_bits.nbytes(params.size, bits) if bits else params.nbytes
        # Both lists have this rank's buffer first, and then those of its sources.
        self._messages = [device.empty(_COUNT_BYTES + nbytes, "u1", params) for _ in range(count)]
        self._copies = [
            device.empty(params.size, params.dtype, params)
            if bits
            else one[_COUNT_BYTES:].view(params.dtype)
            for one in self._messages
        ]
        self._counts = device.empty(count * _COUNT_BYTES, "u1", params)
        self.own, self._kernels = self._copies[0], memory_of(params).kernels()
        self._set_own(params)
        for copy in self._copies[1:]:
            device.begin_copy(self.own, copy)
        self._segments = list(_segments(params, topology))
        self._transfer: NeighborTransfer | None = None

    def mix(self, params: DeviceArray, velocity: DeviceArray | None, step: int) -> None:
        """Move towards the neighbors; with `overlap`, towards their copies of the step before."""
        _check(params, self.own)
        if self._restored:
            self._send_copies(params, step - 1)
        if self._overlap:
            arrived = self._pull(params, velocity, step - 1)
            self._publish(params, velocity, step)
        else:
            self._publish(params, velocity, step)
            arrived = self._pull(params, velocity, step)
        counts = device.as_host(self._counts.view(np.int64))  # this also waits for the kernels
        if arrived:
            self._check_sources(counts.reshape(-1, 2).tolist(), step - 1 if self._overlap else step)

    def _wait(self) -> None:
        transfer, self._transfer = self._transfer, None
        if transfer is not None:
            transfer.wait()

    def _set_own(self, values: Array) -> None:
        write(values, self.own)
        self._kernels.keep_finite(self.own)

    def _send_copies(self, params: DeviceArray, step: int) -> None:
        """Send in segments, since the route would keep pinned buffers for all the copies."""
        if self._lost:
            self._set_own(params)
        for entries in self._segments:
            self._send([copy[entries] for copy in self._copies], step, counted=0).wait()
        self._restored = False

    def _publish(self, params: DeviceArray, velocity: DeviceArray | None, step: int) -> None:
        (_, share, momentum), sent = self._rule, self._messages[0]
        counts, message = sent[:_COUNT_BYTES].view(np.int64), sent[_COUNT_BYTES:]
        self._kernels.gossip_publish(
            params, self.own, share, self._bits, message, velocity, momentum, counts
        )
        self._transfer = self._send(self._messages, step, counted=message.size)

    def _pull(self, params: DeviceArray, velocity: DeviceArray | None, step: int) -> bool:
        """Return whether messages have arrived, and keep their counts."""
        arrived, weights = self._transfer is not None, self._steps[step % len(self._steps)].weights
        self._wait()
        bits = self._bits if arrived else 0
        neighbors = [
            [copy, message[_COUNT_BYTES:] if bits else None, self._rule.gain * weight]
            for copy, message, weight in zip(
                self._copies[1:], self._messages[1:], weights, strict=False
            )
        ]
        self._kernels.gossip_pull(params, self.own, bits, neighbors, velocity)
        for place, message in enumerate(self._messages):
            device.begin_copy(message[:_COUNT_BYTES], self._counts[place * _COUNT_BYTES :])
        return arrived
