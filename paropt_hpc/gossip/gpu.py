"""The mixers with their state on a GPU; the results are bitwise those of the host.

The state is in memory of our own, so CuPy is not needed. A mixer runs in a `Route.step`.
"""

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gossip.neighbor_exchange import NeighborTransfer
from paropt_hpc.comm.gpu.route_choice import connect
from paropt_hpc.exchange.state_placement import on_gpu, write
from paropt_hpc.gossip.dense import MomentumMixer, segments
from paropt_hpc.gossip.mixer import Graph, Mixer, MixerWrapper
from paropt_hpc.gossip.quantized import COUNT_BYTES, NeighborReferences
from paropt_hpc.kernels import device, few_bits
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.device import DeviceArray
from paropt_hpc.kernels.gpu import module as kernels


class OnGpu(MixerWrapper):
    """Gives a mixer a `DeviceArray` on its GPU, wherever the vector of a step is."""

    def __init__(self, inner: Mixer, comm: Communicator, gpu: int) -> None:
        self.inner, self._transport, self._gpu = inner, comm.transport, gpu

    def mix(self, params: Array, step: int) -> None:
        """Mix the vector, or a copy that is then written back."""
        with on_gpu(params, self._gpu) as vector:
            route = connect(self._transport, vector)
            with route.step("neighbor_exchange", vector, is_agreed=False):
                self.inner.mix(vector, step)


def _check(params: DeviceArray, state: Array) -> None:
    if (params.size, params.dtype) != (state.size, state.dtype):
        raise ValueError(
            f"params must have {state.size} entries of {state.dtype} as at the start, got "
            f"{params.size} of {params.dtype}"
        )


class DeviceMomentumMixer(MomentumMixer):
    """As `MomentumMixer`."""

    on_gpu = True

    def mix(self, params: Array, step: int) -> None:
        """Add the momentum, and move toward the neighbors."""
        _check(params, self.velocity)
        self._mix_by(kernels.gossip_extrapolate, kernels.gossip_pull, params)


class DeviceQuantizedMixer(NeighborReferences):
    """As `QuantizedMixer`. The counts come first in a message, aligned for atomics."""

    on_gpu = True

    def _allocate(self, topology: Graph, params: Array, count: int) -> None:
        bits = self._bits
        nbytes = few_bits.nbytes(params.size, bits) if bits else params.nbytes
        self._messages = [device.empty(COUNT_BYTES + nbytes, "u1", params) for _ in range(count)]
        self._copies = [
            device.empty(params.size, params.dtype, params)
            if bits
            else one[COUNT_BYTES:].view(params.dtype)
            for one in self._messages
        ]
        self._counts = np.zeros((count, 2), np.int64)
        self.own = self._copies[0]
        self._set_own(params)
        for copy in self._copies[1:]:
            kernels.copy(self.own, copy)
        self._segments = segments(params, topology)
        self._transfer: NeighborTransfer | None = None

    def mix(self, params: Array, step: int) -> None:
        """Move towards the neighbors; with `overlap`, towards their previous references."""
        _check(params, self.own)
        if self._restored:
            self._send_references(params, step - 1)
        if self._overlap:
            arrived = self._pull(params, step - 1)
            self._publish(params, step)
        else:
            self._publish(params, step)
            arrived = self._pull(params, step)

        def check() -> None:
            if arrived:
                self._check_sources(self._counts.tolist(), step - 1 if self._overlap else step)

        device.finish(params, check)

    def _wait(self) -> None:
        transfer, self._transfer = self._transfer, None
        if transfer is not None:
            transfer.wait()

    def _set_own(self, values: Array) -> None:
        write(values, self.own)
        kernels.keep_finite(self.own)

    def _send_references(self, params: DeviceArray, step: int) -> None:
        """Send in segments, since the route would keep pinned buffers for all the references."""
        if self._lost:
            self._set_own(params)
        for entries in self._segments:
            self._send([copy[entries] for copy in self._copies], step, counted=0).wait()
        self._restored = False

    def _publish(self, params: Array, step: int) -> None:
        (_, share, momentum, _), sent = self._rule, self._messages[0]
        counts, message = sent[:COUNT_BYTES].view(np.int64), sent[COUNT_BYTES:]
        kernels.gossip_publish(
            params, self.own, share, self._bits, message, self.velocity, momentum, counts
        )
        self._transfer = self._send(self._messages, step, counted=message.size)

    def _pull(self, params: Array, step: int) -> bool:
        """Return whether messages have arrived, and keep their counts."""
        arrived, weights = self._transfer is not None, self._steps[step % len(self._steps)].weights
        self._wait()
        bits = self._bits if arrived else 0
        neighbors = [
            [copy, message[COUNT_BYTES:] if bits else None, self._rule.gain * weight]
            for copy, message, weight in zip(
                self._copies[1:], self._messages[1:], weights, strict=False
            )
        ]
        kernels.gossip_pull(params, self.own, bits, neighbors, self.velocity, self._rule.retention)
        for counts, message in zip(self._counts, self._messages, strict=True):
            kernels.read(message[:COUNT_BYTES], counts)
        return arrived
