"""A step of `FewBitMean` by NCCL, as a plan of kernels and groups that the host only enqueues."""

from collections.abc import Callable, Sequence
from typing import Any

from paropt_hpc.comm.core.transport import Transport
from paropt_hpc.comm.gpu._route import Route, span_of
from paropt_hpc.exchange.owners import allreduce, bytes_sent
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.device import DeviceArray
from paropt_hpc.kernels.few_bits import ROW, nbytes


class Plan:
    """Notes what `owners.allreduce` does with the addresses of the buffers, to repeat it.

    `state` has the residual, the square and the owner's residual, which must stay where they are.
    """

    _own: range  # this rank's message

    def __init__(
        self,
        transport: Transport,
        route: Route,
        ranks: Sequence[int],
        ranges: Sequence[slice],
        bits: int,
        state: Sequence[Array],
    ) -> None:
        self.rank, self.size, self.bits = ranks.index(transport.rank), len(ranks), bits
        self._transport, self._route, self._ranks, self._ranges = transport, route, ranks, ranges
        self._cuda, self._kept = device.required(), list(state)
        self._residual, self._square, self._owned = (
            device.view(one).pointer if len(one) else 0 for one in state
        )
        self._stages: list[Callable[[DeviceArray], None]] = []
        self._received, sizes = 0, [nbytes(one.stop - one.start, bits) for one in ranges]
        messages = allreduce(self, sizes, self._buffer, self._pack, self._combine)
        self._messages = messages.start, len(messages) // sum(sizes)
        self._sent = bytes_sent(self, sizes)

    def average(self, gradient: DeviceArray, rate: float, surge: float) -> int:
        """Enqueue a step on the gradient's stream, inside a `Route.step`; return the bytes sent."""
        began, cuda, bits = self._transport.begin(), self._cuda, self.bits
        entries, stream = (gradient.dtype.char, gradient.pointer, gradient.size), gradient.stream
        cuda.few_bits_encode(*entries, self._residual, self._square, bits, self._own.start, stream)
        for stage in self._stages:
            stage(gradient)
        cuda.few_bits_decode(*self._messages, self._square, bits, rate, surge, *entries, stream)
        self._transport.count_start("swap", began, self._sent, self._received)
        return self._sent

    def _buffer(self, _: int, size: int) -> range:
        self._kept.append(memory := device.empty(size, "u1", self._kept[1]))
        return span_of(device.vector(memory))

    def _pack(self, _: int | None, out: range) -> None:
        self._own = out

    def swap(self, outgoing: Sequence[Any], incoming: Sequence[Any]) -> None:
        """Note a batch, as `owners.Peers`."""
        own, to = outgoing[self.rank], incoming[self.rank]
        others = *range(self.rank + 1, self.size), *range(self.rank)
        ways = [[(self._ranks[one], way[one]) for one in others] for way in (outgoing, incoming)]
        self._received += sum(map(len, incoming)) - len(to)
        cuda, route = self._cuda, self._route
        if own != to:
            self._stages.append(lambda near: cuda.copy(to.start, own.start, len(own), near.stream))
        self._stages.append(lambda near: route.begin("swap", ways[0], ways[1], near))

    def _combine(self, shard: int, arrived: range, out: range) -> None:
        if out:
            cuda, owned = self._cuda, self._ranges[shard]
            square, rows = self._square + 2 * owned.start, (owned.stop - owned.start) // ROW
            arguments = arrived.start, self.size, self._owned, square, rows, self.bits, out.start
            self._stages.append(lambda near: cuda.few_bits_combine(*arguments, near.stream))
