"""A step of a shard by NCCL, as a plan of kernels and groups that the host only enqueues."""

from collections.abc import Callable, Sequence
from typing import Any

from paropt_hpc.comm.gpu.routes import Route, span_of
from paropt_hpc.exchange.quantized.pipeline import Layout, Pipeline
from paropt_hpc.exchange.quantized.quantizer import SURGE, rate_of
from paropt_hpc.exchange.quantized.shard import QuantizedShard
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.device import DeviceArray
from paropt_hpc.kernels.few_bits import ROW


class Plan:
    """Notes what the `Pipeline` does with the addresses of the buffers, to repeat it.

    The state of the shard must stay where it is.
    """

    def __init__(self, shard: QuantizedShard, route: Route) -> None:
        shard.prepare(shard.bits)
        self.rank = shard.peers.rank
        self.size = shard.peers.size
        self.bits = shard.bits
        self._share = shard
        self._route = route
        self._cuda = device.required()
        self._kept = [shard.residual, shard.square, shard.owned]
        self._residual, self._square, self._owned = (
            device.view(one).pointer if len(one) else 0 for one in self._kept
        )
        self._stages: list[Callable[[DeviceArray], None]] = []  # between encoding and decoding
        self._layout = Layout(shard.new_buffers(self._buffer), shard.peer_ranges, self.rank, 0, 1)
        pipeline = Pipeline(shard.comm, self, shard.ranks, [self._layout])
        pipeline.run(lambda _: None, self._combine, lambda _: None)
        self._sent = pipeline.bytes_sent
        self._received = sum(received for _, received in pipeline.volumes)

    def average(self, own: Array) -> int:
        """Enqueue a step on the array's stream, inside a `Route.step`; return the bytes sent."""
        gradient = device.vector(own)
        transport = self._share.comm.transport
        began, cuda, bits = transport.begin(), self._cuda, self.bits
        entries, stream = (gradient.dtype.char, gradient.pointer, gradient.size), gradient.stream
        ((_, sent, result),) = self._layout.runs
        self._share.steps += 1
        rate = rate_of(self._share.steps)
        cuda.few_bits_encode(*entries, self._residual, self._square, bits, sent.start, stream)
        for stage in self._stages:
            stage(gradient)
        messages = result.start, len(result) // len(sent)
        cuda.few_bits_decode(*messages, self._square, bits, rate, SURGE, *entries, stream)
        transport.count_start("swap", began, self._sent, self._received)
        return self._sent

    def _buffer(self, _: int, size: int) -> range:
        self._kept.append(memory := device.empty(size, "u1", self._kept[1]))
        return span_of(device.vector(memory))

    def swap(self, outgoing: Sequence[Any], incoming: Sequence[Any]) -> None:
        """Note a batch, as `reduce_scatter.Peers`."""
        own, to = outgoing[self.rank], incoming[self.rank]
        others = *range(self.rank + 1, self.size), *range(self.rank)
        ways = [
            [(self._share.ranks[one], way[one]) for one in others] for way in (outgoing, incoming)
        ]
        cuda, route = self._cuda, self._route
        if own != to:
            self._stages.append(lambda near: cuda.copy(to.start, own.start, len(own), near.stream))
        self._stages.append(lambda near: route.begin("swap", ways[0], ways[1], near))

    def _combine(self, _: range) -> None:
        if out := self._layout.combined:
            cuda, owned, arrived = self._cuda, self._layout.owned, self._layout.arrived
            square, rows = self._square + 2 * owned.start, (owned.stop - owned.start) // ROW
            arguments = arrived.start, self.size, self._owned, square, rows, self.bits, out.start
            self._stages.append(lambda near: cuda.few_bits_combine(*arguments, near.stream))
