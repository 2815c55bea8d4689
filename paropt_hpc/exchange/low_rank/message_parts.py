"""Vectors that are summed over all ranks in one message, each in a code of its own.

Packing takes from a vector what its code can hold, and leaves the rest as the residual. An owner
adds what arrives to its own residual and packs that, so it needs no second one.
docs/reference/message-format.md describes the bytes.
"""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from paropt_hpc.exchange.low_rank.bit_budget import FLAG_WORD
from paropt_hpc.exchange.low_rank.operations import Operations
from paropt_hpc.kernels import few_bits
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.block_sync import BLOCK, Code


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
        self.values, self.starts = ops.zeros(n), np.r_[0:n:FLAG_WORD, n]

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
