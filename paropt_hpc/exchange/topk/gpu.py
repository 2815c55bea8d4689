"""The steps on GPUs, bitwise as on the host; only the fields of messages reach it."""

from collections.abc import Sequence
from itertools import accumulate

from paropt_hpc.errors import MessageError
from paropt_hpc.exchange.exchange import Span
from paropt_hpc.exchange.sparse_sum.gpu import MessageStep
from paropt_hpc.exchange.topk.sender import TO_ALL, TO_OWNERS, Sender, borders_in, ranges_for
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array, copied
from paropt_hpc.kernels.gpu import topk_async
from paropt_hpc.kernels.gpu.topk_async import Message, Range, Source


class Tables:
    """The ranges of the `shares` that are sent, for the rank with this `local` rank.

    `members` are the ranks of each node.
    """

    def __init__(
        self, sender: Sender, shards: Sequence[slice], members: Sequence[Sequence[int]], local: int
    ) -> None:
        self._sender = sender
        borders = sender.scales.borders if sender.scales else None
        self._of_rank: dict[int, Range] = {}  # of its message to all, in the order of the sum
        for number, shard in enumerate(shards):
            ranges = []
            for one in ranges_for(shard.stop - shard.start, len(members)):
                where = slice(shard.start + one.start, shard.start + one.stop)
                blocks = borders_in(borders, where)
                ranges.append(Range.of_top_k(where, blocks, sender.residual))
            for node, ranks in enumerate(members):
                self._of_rank[ranks[number]] = ranges[node % len(ranges)]
        self._peers = [ranks[local] for ranks in members] if local < len(shards) else []
        self._own = [self._of_rank[peer] for peer in self._peers[: len(sender.ranges)]]
        self._first_blocks = list(accumulate((one.blocks[1] for one in self._own), initial=0))

    def exchange(self, step: MessageStep, gradient: Array, span: Span) -> list[Message]:
        """Return what each rank sends to all, from this rank's shard; collective."""
        self._sender.begin_step()
        own = self._own_message(step, gradient, span) if self._peers else None
        self._sender.end_step(self._sender.rules())
        return step.allgather(own, self._peers)

    def write_mean(self, step: MessageStep, messages: Sequence[Message], target: Array) -> None:
        """Overwrite the whole vector with the mean of these, and wait."""
        device.clear(target)
        sent = [messages[rank] for rank in self._of_rank]
        step.add(sent, target, 1 / len(messages), list(self._of_rank.values()))
        if self._sender.steps == self._sender.settings.warmup_steps:  # later steps need far less
            device.free_workspace(device.view(target))

    def _own_message(self, step: MessageStep, gradient: Array, span: Span) -> Message | None:
        """Do what `Sender.to_owners` and `to_all` do.

        The result is None after a damaged message, which all ranks then refuse.
        """
        sender, sources = self._sender, self._sources(gradient)
        own, where = sources.pop(sender.owned), sender.ranges[sender.owned]
        parts = self._encode(step, sources, span)
        arrived = step.swap([self._peers[owner] for owner in sources], parts)
        collected = self._sender.residual[where]
        if arrived and sender.scales:
            own = own._replace(gradient=device.view(collected := copied(gradient[where])).pointer)
        try:
            ranges = [own.where._replace(start=0)] * len(arrived)
            invalid = topk_async.add(step.gpu, arrived, collected, 1.0, ranges)
        except MessageError:
            return None
        (message,) = self._encode(step, {sender.owned: own}, span)
        return message if invalid < 0 else None

    def _sources(self, gradient: Array) -> dict[int, Source]:
        scales, sources = self._sender.scales, {}
        given, residual = device.view(gradient).pointer, device.view(self._sender.residual).pointer
        squares = device.view(scales.mean_squares).pointer if scales else 0
        block_dots = self._sender.block_dots
        dots = 0 if block_dots is None else device.view(block_dots).pointer
        for owner, one in enumerate(self._own):
            at = self._sender.ranges[owner].start * gradient.itemsize
            block = self._first_blocks[owner]
            of_blocks = squares + 8 * block, dots and dots + 16 * block
            sources[owner] = Source(one, given + at, residual + at, *of_blocks)
        return sources

    def _encode(self, step: MessageStep, sources: dict[int, Source], span: Span) -> list[Message]:
        stage = TO_ALL if self._sender.owned in sources else TO_OWNERS
        dtype, rule = self._sender.residual.dtype, self._sender.rules()[stage]
        totals = self._sender.totals[stage]
        with span("compress"):
            messages, nonfinite = topk_async.encode(step.gpu, sources, dtype, rule, totals)
        self._sender.nonfinite += nonfinite
        return messages
