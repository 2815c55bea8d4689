"""Vectors that are summed over all ranks in one message, each in a code of its own.

A stream *takes* from a vector what its code can hold, and leaves the rest as the residual. An owner
adds what arrives to its own residual and takes from that, so it needs no second one.
docs/message-format.md describes the bytes.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence

import numpy as np

from paropt_hpc.exchange.owners import Combined, Peers, cut, ranges_of, reduce_at_owners
from paropt_hpc.exchange.top_k.passes import TopKPasses
from paropt_hpc.exchange.top_k.plan import FLAG_WORD, START
from paropt_hpc.kernels import few_bits
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.block_sync import BLOCK, Code


class Stream(ABC):
    """The float32 `values` of this rank. A message has a record for each `unit` of them."""

    unit: int

    def __init__(self, passes: TopKPasses, n: int) -> None:
        self.passes, self.values = passes, passes.zeros(n)

    @abstractmethod
    def nbytes(self, n: int) -> int:
        """Return the size of a message for n values."""

    def take(self, values: Array) -> Array:
        """Return the message of some of the values."""
        out = self.passes.zeros(self.nbytes(len(values)), "uint8")
        if len(values):
            self._take(values, out)
        return out

    def add(self, values: Array, messages: Sequence[Array]) -> Array:
        """Add what some messages hold to a vector, and return it."""
        if len(values):
            self._add(values, messages)
        return values

    def sum_of(self, messages: Sequence[Array]) -> Array:
        """Return what some whole messages hold."""
        return self.add(self.passes.zeros(len(self.values)), messages)

    @abstractmethod
    def _take(self, values: Array, out: Array) -> None: ...

    @abstractmethod
    def _add(self, values: Array, messages: Sequence[Array]) -> None: ...


class Rounded(Stream):
    """All values, in the records of `paropt_hpc.kernels.few_bits` without running sizes."""

    unit = few_bits.ROW

    def __init__(self, passes: TopKPasses, n: int, bits: int, *, feedback: bool) -> None:
        super().__init__(passes, n)
        self._bits, self._feedback = bits, feedback

    def nbytes(self, n: int) -> int:
        """Return the size of a message for n values."""
        return few_bits.nbytes(n, self._bits)

    def _take(self, values: Array, out: Array) -> None:
        # The kernel's own residual is dropped whenever a block shrinks, and the coefficients of a
        # sharp direction swing widely. Passing one still makes it round to the nearest code.
        errors = self._no_state(values) if self._feedback else None
        self.passes.encode([values], errors, self._no_state(values), self._bits, out)
        if self._feedback:
            values -= self._mean(values, out)

    def _add(self, values: Array, messages: Sequence[Array]) -> None:
        values += len(messages) * self._mean(values, self.passes.xp.concatenate(messages))

    def _mean(self, like: Array, messages: Array) -> Array:
        mean = self.passes.zeros(len(like))
        self.passes.decode(messages, self._no_state(like), self._bits, 0.0, [mean])
        return mean

    def _no_state(self, like: Array) -> Array:
        return self.passes.zeros(few_bits.padded(len(like)), "uint16")


class Flags(Stream):
    """A bit for each value; a sum is positive where the value of any rank is."""

    unit = FLAG_WORD

    def __init__(self, passes: TopKPasses, n: int) -> None:
        super().__init__(passes, n)
        self._weights = passes.placed(1 << np.arange(8, dtype=np.uint8))

    def nbytes(self, n: int) -> int:
        """Return the size of a message for n values."""
        return n // 8

    def _take(self, values: Array, out: Array) -> None:
        out[:] = ((values > 0).reshape(-1, 8) * self._weights).sum(1)

    def _add(self, values: Array, messages: Sequence[Array]) -> None:
        bits = self.passes.xp.stack(messages)[:, :, None] & self._weights
        values += bits.any(0).reshape(-1)


class Largest(Stream):
    """The largest values of each block, in the records of `paropt_hpc.kernels.block_sync`."""

    unit = BLOCK
    code: Code = START

    def nbytes(self, n: int) -> int:
        """Return the size of a message for n values."""
        return self.code.nbytes(n)

    def _take(self, values: Array, out: Array) -> None:
        self.passes.select(values, self.code, out)

    def _add(self, values: Array, messages: Sequence[Array]) -> None:
        self.passes.add(values, messages, self.code)


Messages = list[list[Array]]  # for each stream, whole messages whose sum is that of all ranks


def exchange(peers: Peers, streams: Sequence[Stream], turn: int) -> tuple[Messages, int]:
    """Return the same messages on all ranks, and the bytes sent; collective."""
    return _in_pair(peers, streams) if peers.size == 2 else _with_owners(peers, streams, turn)


def _in_pair(peers: Peers, streams: Sequence[Stream]) -> tuple[Messages, int]:
    """Send all to the other rank: for the bytes of the owners' way, nothing waits a second time."""
    passes, taken = streams[0].passes, [one.take(one.values) for one in streams]
    own = passes.xp.concatenate(taken)
    both = [own if rank == peers.rank else passes.zeros(len(own), "uint8") for rank in (0, 1)]
    peers.swap([own, own], both)
    return _by_stream(both, [list(map(len, taken))] * 2), len(own)


def _with_owners(peers: Peers, streams: Sequence[Stream], turn: int) -> tuple[Messages, int]:
    passes, rank, join = streams[0].passes, peers.rank, streams[0].passes.xp.concatenate
    owned, lengths, taken = [], [], []
    for number, stream in enumerate(streams):
        ranges, values = (
            ranges_of(len(stream.values), peers.size, stream.unit, turn + number),
            stream.values,
        )
        sizes = [stream.nbytes(one.stop - one.start) for one in ranges]
        before, after = map(
            stream.take, (values[: ranges[rank].start], values[ranges[rank].stop :])
        )
        taken.append([*cut(before, sizes[:rank]), before[:0], *cut(after, sizes[rank + 1 :])])
        owned.append(values[ranges[rank]])
        lengths.append(sizes)
    by_owner = list(zip(*lengths, strict=True))
    totals = [sum(one) for one in by_owner]
    expected = [totals[rank] * (other != rank) for other in range(peers.size)]
    arrived, results = (cut(passes.zeros(sum(one), "uint8"), one) for one in (expected, totals))

    def combine(messages: Sequence[Array]) -> Combined:
        others = [*messages[:rank], *messages[rank + 1 :]]
        each = zip(streams, owned, _by_stream(others, [by_owner[rank]] * len(others)), strict=True)
        return Combined(join([one.take(one.add(own, new)) for one, own, new in each]), results)

    reduce_at_owners(peers, [join(one) for one in zip(*taken, strict=True)], arrived, combine)
    whole = [[join(one)] for one in _by_stream(results, by_owner)]
    return whole, sum(totals) + (peers.size - 2) * totals[rank]


def _by_stream(messages: Sequence[Array], lengths: Sequence[Sequence[int]]) -> Messages:
    return [list(one) for one in zip(*map(cut, messages, lengths), strict=True)]
