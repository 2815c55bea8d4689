"""The steps on GPUs, bitwise as on the host; only the fields of messages reach it."""

from collections.abc import Sequence
from functools import partial
from itertools import accumulate

import numpy as np

from paropt_hpc.compress import TopK
from paropt_hpc.errors import MessageError
from paropt_hpc.exchange.exchange import Span
from paropt_hpc.exchange.sparse_sum.gpu import MessageStep
from paropt_hpc.exchange.topk.sender import TO_ALL, TO_OWNERS, Sender, borders_in, ranges_for
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array, Scratch, await_samples
from paropt_hpc.kernels.gpu import creation, topk_async
from paropt_hpc.kernels.gpu.topk_async import Message, Range, Source
from paropt_hpc.kernels.index_codec import Codec
from paropt_hpc.kernels.message import Header
from paropt_hpc.kernels.quantize import ValueType
from paropt_hpc.kernels.topk_message import Rule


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
        """Overwrite the whole vector with the mean of these."""
        device.clear(target)
        sent = [messages[rank] for rank in self._of_rank]
        step.add(sent, target, 1 / len(messages), list(self._of_rank.values()))
        if self._sender.steps == self._sender.settings.warmup_steps:  # later steps need far less
            device.finish(target, device.step(target).free_workspace)

    def _own_message(self, step: MessageStep, gradient: Array, span: Span) -> Message | None:
        """Do what `Sender.to_owners` and `to_all` do.

        The result is None after a damaged message, which all ranks then refuse.
        """
        sender, sources = self._sender, self._sources(gradient)
        own = sources.pop(sender.owned)
        parts = self._encode(step, sources, span)
        arrived = step.swap([self._peers[owner] for owner in sources], parts)
        collected = own.residual
        if arrived and sender.scales:
            collected = step.reserve("collected", collected.nbytes).view(collected.dtype)
            collected[:] = own.gradient
            own = own._replace(gradient=collected)
        try:
            ranges = [own.where._replace(start=0)] * len(arrived)
            invalid = topk_async.add(arrived, collected, 1.0, ranges)
        except MessageError:
            return None
        (message,) = self._encode(step, {sender.owned: own}, span)
        return message if invalid < 0 else None

    def _sources(self, gradient: Array) -> dict[int, Source]:
        sender, sources = self._sender, {}
        for owner, one in enumerate(self._own):
            at, (first, end) = sender.ranges[owner], self._first_blocks[owner : owner + 2]
            squares = _part(sender.scales and sender.scales.mean_squares, slice(first, end))
            dots = _part(sender.block_dots, slice(2 * first, 2 * end))
            vectors = _part(gradient, at), _part(sender.residual, at)
            sources[owner] = Source(one, *vectors, squares, dots)
        return sources

    def _encode(self, step: MessageStep, sources: dict[int, Source], span: Span) -> list[Message]:
        if not sources:
            return []
        sender, stage = self._sender, TO_ALL if self._sender.owned in sources else TO_OWNERS
        with span("compress"):
            reserve = partial(step.reserve, f"stage {stage}")
            results = topk_async.encode(sources, sender.rules()[stage], reserve)
            for level in sender.levels if stage == TO_ALL else ():
                if level.arrays:
                    level.arrays.request(sender.block_dots)
            step.wait()
        messages, nonfinite = results(sender.totals[stage])
        sender.nonfinite += nonfinite
        return messages


def plain_message(top_k: TopK, gradient: Array, room: Scratch) -> tuple[Array, Header]:
    """Do what `TopK.compress` does for plain values, with one wait; but leave out zeros.

    The header lacks its checksum, which stays on the GPU.
    """
    n = top_k.residual.size
    values = ValueType.FLOAT64 if top_k.residual.dtype == np.float64 else ValueType.FLOAT32
    rule = Rule(top_k.density_at(top_k.steps), 1.0, values, 0)
    source = Source(Range(0, n), gradient, top_k.residual)
    results = topk_async.encode({0: source}, rule, lambda size: room.take(size, "u1", creation))
    await_samples()
    ((data, fields),), top_k.nonfinite = results(None)
    top_k.steps += 1
    return data, Header(1, Codec(fields.codec), values, n, fields.k, fields.index_bytes, 0)


def _part(array: Array, at: slice) -> Array:
    return None if array is None else device.vector(array)[at]
