"""The state of one chunk, and the five calls of a step in array operations.

This is the reference implementation of ``csrc/kernels/low_rank/low_rank.hpp``, and the codec of
devices that cannot run our CUDA kernels.

A message has several vectors, each in a code of its own; docs/reference/message-format.md describes
the bytes. Packing takes from a vector what its code can hold, and leaves the rest as the residual.
An owner adds what arrives to its own residual and packs that, so it needs no second one.
"""

import bisect
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.exchange.low_rank import bit_budget
from paropt_hpc.exchange.low_rank.matrices import Matrices
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.reduce_scatter import cut
from paropt_hpc.kernels import backend, few_bits
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.block_sync import BLOCK, Code
from paropt_hpc.kernels.few_bits import ROW


class Quantized:
    """All values, in the records of `paropt_hpc.kernels.few_bits` without second moments.

    As in each stream, `starts` has the first value of each record, and then the end.
    """

    def __init__(self, ops: Operations, n: int, bits: int, *, feedback: bool) -> None:
        self._ops, self._bits, self._feedback = ops, bits, feedback
        self.values, self.starts = ops.zeros(n), np.r_[0 : n : few_bits.ROW, n]

    def nbytes(self, span: slice, _: Code) -> int:
        """Return the size of the records of a range of values."""
        return few_bits.nbytes(span.stop - span.start, self._bits)

    def pack(self, span: slice, _: Code, out: Array) -> None:
        """Write these records."""
        # The kernel's own residual is dropped whenever a block shrinks, and coefficients swing
        # widely. Passing one still makes it round to the nearest code.
        values = self.values[span]
        errors = self._no_state(values) if self._feedback else None
        self._ops.encode([values], errors, self._no_state(values), self._bits, out)
        if self._feedback:
            values -= self._mean(values, out)

    def add(self, span: slice, _: Code, messages: Sequence[Array], sums: Array) -> None:
        """Add these records of some messages to a vector of their length."""
        sums += len(messages) * self._mean(sums, self._ops.xp.concatenate(messages))

    def _mean(self, like: Array, messages: Array) -> Array:
        mean = self._ops.zeros(len(like))
        self._ops.decode(messages, self._no_state(like), self._bits, 0.0, [mean])
        return mean

    def _no_state(self, like: Array) -> Array:
        return self._ops.zeros(few_bits.padded(len(like)), "uint16")


class Flags:
    """A bit for each value; a sum is positive where the value of any rank is."""

    def __init__(self, ops: Operations, n: int) -> None:
        self._xp, self._weights = ops.xp, ops.placed(1 << np.arange(8, dtype=np.uint8))
        self.values, self.starts = ops.zeros(n), np.r_[0 : n : bit_budget.FLAG_WORD, n]

    def nbytes(self, span: slice, _: Code) -> int:
        """Return the size of the records of a range of values."""
        return int(span.stop - span.start) // 8

    def pack(self, span: slice, _: Code, out: Array) -> None:
        """Write these records."""
        out[:] = ((self.values[span] > 0).reshape(-1, 8) * self._weights).sum(1)

    def add(self, span: slice, _: Code, messages: Sequence[Array], sums: Array) -> None:
        """Add these records of some messages to a vector of their length."""
        sums += (self._xp.stack(messages)[:, :, None] & self._weights).any(0).reshape(-1)


class Sparse:
    """The largest values of each block, in the records of `paropt_hpc.kernels.block_sync`.

    No block spans two matrices: its values share their magnitudes, so a matrix without a gradient
    would get its neighbour's as noise.
    """

    def __init__(self, ops: Operations, matrices: Sequence[int]) -> None:
        self._ops, self._bounds = ops, np.cumsum([0, *matrices])
        blocks = (np.arange(a, b, BLOCK) for a, b in pairwise(self._bounds))
        self.values, self.starts = ops.zeros(sum(matrices)), np.r_[*blocks, sum(matrices)]

    def nbytes(self, span: slice, code: Code) -> int:
        """Return the size of the records of a range of values."""
        return sum(map(code.nbytes, self._lengths(span)))

    def pack(self, span: slice, code: Code, out: Array) -> None:
        """Write these records."""
        self._ops.select(self.values[span], self._lengths(span), code, out)

    def add(self, span: slice, code: Code, messages: Sequence[Array], sums: Array) -> None:
        """Add these records of some messages to a vector of their length."""
        self._ops.add(sums, self._lengths(span), code, messages)

    def _lengths(self, span: slice) -> list[int]:
        return [int(n) for n in np.diff(self._bounds.clip(span.start, span.stop)) if n]


Stream = Quantized | Flags | Sparse


class Format(NamedTuple):
    """A message is a sequence of shards, each with a range of every stream."""

    starts: dict[Stream, list[int]]  # the first value of each shard, and then the end
    places: dict[Stream, list[slice]]  # the bytes of these ranges within their shards
    sizes: list[int]  # of the shards
    code: Code


class Messages(NamedTuple):
    """Messages, one after the other, whose sum is that of all ranks."""

    format: Format
    data: Array


class Codec:
    """A gradient is a list of pieces that count as one vector; see `Matrices.mean` for `holds`."""

    def __init__(self, ops: Operations, layout: bit_budget.Layout, *, holds: bool = False) -> None:
        self._ops, self.layout = ops, layout
        self.matrices = [Matrices(ops, one) for one in layout.stacks]
        small, coefficients, flags, entries = layout.lengths()
        self.small = Quantized(ops, small, bit_budget.SMALL_BITS, feedback=False)
        self.coefficients = Quantized(ops, coefficients, bit_budget.COEFFICIENT_BITS, feedback=True)
        self.flags = Flags(ops, flags)
        self.residual = Sparse(ops, [one.entries for one in layout.stacks for _ in one.starts])
        self.streams: list[Stream] = [self.small, self.coefficients, self.flags, self.residual]
        self.summed, self.held = ops.zeros(coefficients), ops.zeros(entries) if holds else None
        self._shifts = ops.placed(np.arange(bit_budget.CHECKSUM_BITS))
        self.flagged_shares = ops.zeros(flags)  # what each range flag stands for; 0 for the others
        for one, own in zip(self.matrices, self._cut(self.flagged_shares, "flags"), strict=True):
            own[:, -len(one.shares) :] = one.shares

    def fastest(self) -> Any:
        """Return the native kernels, with the same calls on the same state, if they can run."""
        if self._ops.xp is not np or backend.name() == "reference":
            return self._ops.accelerated(self)
        stacks, small = self.layout
        return backend.implementation().LowRankCodec(
            [one.state() for one in self.matrices],
            [one.stop - one.start for one in small],
            [at for one in stacks for at in one.starts] + [one.start for one in small],
            [one.values for one in self.streams],
            self.summed,
            self.held,
        )

    def format(self, bounds: Sequence[list[int]], code: Code) -> Format:
        """Return the format whose shards begin at these records of each stream."""
        found = Format({}, {}, [0] * (len(bounds[0]) - 1), code)
        for stream, records in zip(self.streams, bounds, strict=True):
            if records[-1]:
                starts = found.starts[stream] = stream.starts[records].tolist()
                lengths = (stream.nbytes(slice(*one), code) for one in pairwise(starts))
                ends = [at + n for at, n in zip(found.sizes, lengths, strict=True)]
                found.places[stream], found.sizes[:] = list(map(slice, found.sizes, ends)), ends
        return found

    @np.errstate(all="ignore")
    def project(self, gradient: Sequence[Array]) -> None:
        """Add this rank's gradient to the streams, and flag the checksum of the shared state."""
        (matrices, small), xp, checksum = self._views(gradient), self._ops.xp, self._shifts[0]
        own = self._by_stack(self.coefficients.values, self.flags.values, self.residual.values)
        for one, views, state in zip(self.matrices, matrices, own, strict=True):
            one.project(views, *state)
            for array in one.rows.pattern, one.columns.pattern, one.rows.basis, one.columns.basis:
                checksum = checksum + array.view(xp.int32).sum(dtype=xp.int64)
        if small:
            self.small.values[:] = xp.concatenate(small)
        bits = checksum >> self._shifts & 1
        self.flags.values[-2 * bit_budget.CHECKSUM_BITS :] = xp.concatenate([bits, 1 - bits])

    @np.errstate(all="ignore")
    def pack(self, form: Format, owned: int | None, out: Array) -> None:
        """Write the message, but for the shard that this rank owns."""
        shards = cut(out, form.sizes)
        owned = len(shards) if owned is None else owned
        self._pack(form, 0, shards[:owned])
        self._pack(form, owned + 1, shards[owned + 1 :])

    @np.errstate(all="ignore")
    def combine(self, form: Format, owned: int, arrived: Array, out: Array) -> None:
        """Add this rank's shard of all other ranks to the streams, and write that shard."""
        others = cut(arrived, [len(out)] * len(form.sizes))
        del others[owned]
        for stream, starts in form.starts.items():
            span, place = slice(*starts[owned : owned + 2]), form.places[stream][owned]
            if span.start < span.stop:
                stream.add(span, form.code, [one[place] for one in others], stream.values[span])
        self._pack(form, owned, [out])

    @np.errstate(all="ignore")
    def decode(
        self, now: Messages, late: Messages | None, ranks: int, rate: float, out: Sequence[Array]
    ) -> Array:
        """Write the mean and update the units; return whether the ranks' checksums are equal.

        The Top-k entries are those of `now` if it has any, else those of the step before.
        """
        (matrices, small), is_late = self._views(out), self.residual not in now.format.starts
        self._ops.spread(self._sum(self.small, now) / ranks, small)
        self.summed[:], flags = self._sum(self.coefficients, now), self._sum(self.flags, now)
        sparse = self._sum(self.residual, late if is_late else now)
        sums = self._by_stack(self.summed, flags, sparse)
        held = [None] * len(sums) if self.held is None else self._cut(self.held, "entries")
        for one, views, own, kept in zip(self.matrices, matrices, sums, held, strict=True):
            one.write(one.mean(own, kept, ranks, late=is_late), views, rate)
        ones, zeros = flags[-2 * bit_budget.CHECKSUM_BITS :].reshape(2, -1) > 0
        return ~(ones & zeros).any()

    @np.errstate(all="ignore")
    def update_subspace(self, rate: float, mean: Sequence[Array]) -> None:
        """Take a step of subspace iteration with the mean, or without it with its coefficients."""
        means = self._views(mean)[0] if mean else [[]] * len(self.matrices)
        summed = self._cut(self.summed, "coefficients")
        for one, coefficients, views in zip(self.matrices, summed, means, strict=True):
            one.update_subspace(coefficients, views, rate)

    def add_unsent(self, ranks: int, out: Sequence[Array]) -> None:
        """Add what the residuals have not delivered to the mean of so many ranks."""
        own = self._by_stack(self.coefficients.values, self.flags.values, self.residual.values)
        each = zip(self.matrices, self._views(out)[0], own, strict=True)
        for one, views, (coefficients, _, residual) in each:
            for view, unsent in zip(views, one.unsent(coefficients, residual), strict=True):
                view[:] += unsent.reshape(-1) / ranks

    def _pack(self, form: Format, first: int, shards: list[Array]) -> None:
        """Write consecutive shards together, so that more ranks need no more operations."""
        for stream, starts in form.starts.items():
            pieces = [one[form.places[stream][i]] for i, one in enumerate(shards, first)]
            if size := sum(map(len, pieces)):
                data = self._ops.zeros(size, "uint8")  # aligned, unlike a shard
                stream.pack(slice(starts[first], starts[first + len(shards)]), form.code, data)
                self._ops.spread(data, pieces)

    def _sum(self, stream: Stream, messages: Messages | None) -> Array:
        sums, join = self._ops.zeros(len(stream.values)), self._ops.xp.concatenate
        if messages is not None and len(sums):
            form, data = messages
            rows = data.reshape(-1, sum(form.sizes))
            each = zip(accumulate(form.sizes, initial=0), form.places[stream], strict=False)
            own = list(join([rows[:, at:][:, place] for at, place in each], 1))
            stream.add(slice(0, len(sums)), form.code, own, sums)
        return sums

    def _views(self, pieces: Sequence[Array]) -> tuple[list[list[Array]], list[Array]]:
        """Return the matrices of each stack, and the small parameters with their padding."""
        starts = list(accumulate(map(len, pieces), initial=0))

        def view(at: int, n: int) -> Array:
            number = bisect.bisect(starts, at) - 1
            return pieces[number][at - starts[number] :][:n]

        small, padding = [], self._ops.zeros(ROW, str(pieces[0].dtype))
        for one in self.layout.small:
            n = one.stop - one.start
            small += [view(one.start, n), padding[: -n % ROW]]
        return [[view(at, one.entries) for at in one.starts] for one in self.layout.stacks], small

    def _by_stack(self, *vectors: Array) -> list[tuple[Array, ...]]:
        views = map(self._cut, vectors, ("coefficients", "flags", "entries"))
        return list(zip(*views, strict=True))

    def _cut(self, vector: Array, length: str) -> list[Array]:
        """Return a view for each stack, with a row of the named length for each matrix."""
        shapes = [(len(one.starts), getattr(one, length)) for one in self.layout.stacks]
        views = cut(vector, [count * n for count, n in shapes])
        return [view.reshape(shape) for view, shape in zip(views, shapes, strict=True)]
