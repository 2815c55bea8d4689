"""The state and the kernels of a mean of values in 2 to 8 bits, for `shard` and for DDP's chunks.

`paropt_hpc.kernels.few_bits` has the rule. Every rank encodes its gradient, the owner of each range
combines the messages, and every rank decodes the same result.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
from ml_dtypes import bfloat16

from paropt_hpc.exchange.reduce_scatter import Peers, allreduce, bytes_sent, shards_of
from paropt_hpc.kernels import backend, few_bits
from paropt_hpc.kernels.arrays import Array, Scratch, aligned_zeros
from paropt_hpc.kernels.few_bits import ROW, nbytes, padded
from paropt_hpc.kernels.gpu import module as gpu

RATE = 0.02  # of the running square; it is a plain mean in the first 50 steps
SURGE = 1.5  # of `few_bits.decode`; the entries of a steady gradient are 0.8 sizes in the mean
# Error feedback saves steps only at these bits. Without it no gradient inherits from the last one.
WITH_FEEDBACK = (2, 3)
VECTORS = ("residual", "square", "owned")


def rate_of(step: int) -> float:
    """Return the weight of a step in the running square; the first one is 1."""
    return max(RATE, 1 / (step + 1))


class Passes:
    """The kernels and their memory, for the arrays of the module `xp`; one for each thread."""

    max_pieces = 1  # of a gradient without padding; the kernels let each begin a row
    encode: Callable[..., None] = staticmethod(few_bits.encode)
    combine: Callable[..., None] = staticmethod(few_bits.combine)
    decode: Callable[..., None] = staticmethod(few_bits.decode)

    def __init__(self, xp: Any = np) -> None:
        self._xp = xp
        self._scratch = (Scratch(), Scratch())

    def zeros(self, n: int) -> Array:
        """Return a new vector of state."""
        return aligned_zeros(n, np.uint16, self._xp)

    def buffer(self, number: int, size: int) -> Array:
        """Return the first or the second buffer for messages."""
        return self._scratch[number].take(size, np.uint8, self._xp)


class UncheckedPasses(Passes):
    """For callers that make or check all arrays themselves.

    The native kernels still check types and lengths. Python's checks of each piece of a gradient
    would take as long as many threads need for the pass.
    """

    def __init__(self, xp: Any = np) -> None:
        super().__init__(xp)
        if xp is not np:
            self.encode = lambda gradient, *rest: gpu.few_bits_encode([gradient], *rest)
            self.combine = gpu.few_bits_combine
            self.decode = lambda *given, surge: gpu.few_bits_decode(*given[:4], given[4:], surge)
        elif backend.name() == "native":
            kernels = backend.implementation()
            self.encode = kernels.few_bits_encode
            self.decode = partial(_with_surge, kernels.few_bits_decode)


def _with_surge(decode: Callable[..., Any], *arguments: Any, surge: float = math.inf) -> None:
    decode(*arguments, surge)


class Quantizer:
    """The state of the mean of one vector of n entries, among two `peers` or more.

    `turn` is the first owner that gets a longer range, if the rows do not divide evenly.

    Attributes
    ----------
    ranges : list of slice
        The range of each owner; with two peers, only the whole vector.
    square : array
        The running second moment of the mean, equal on all ranks.
    residual, owned : array
        The rounding errors of this rank's message, and of the mean of the range that it owns.
        Without error feedback they are empty.
    steps : int
    """

    def __init__(self, peers: Peers, passes: Passes, n: int, turn: int = 0) -> None:
        self.peers = peers
        self._passes = passes
        self.steps = 0
        self.ranges = shards_of(peers, padded(n), ROW, turn)
        self.square = passes.zeros(padded(n))
        self.residual = self.owned = passes.zeros(0)

    def prepare(self, bits: int) -> None:
        """Allocate the residuals if these bits have error feedback, else free them."""
        n = len(self.square) if bits in WITH_FEEDBACK else 0
        if len(self.residual) != n:
            longest = max(one.stop - one.start for one in self.ranges)  # one shape on all ranks
            self.residual = self._passes.zeros(n)
            self.owned = self._passes.zeros(longest if n and len(self.ranges) > 1 else 0)

    def unsent(self) -> Array:
        """Return what this rank's residuals, which are NumPy's, have not delivered."""
        found = self.residual.view(bfloat16).astype(np.float32) / self.peers.size
        if len(self.owned):
            owned = found[self.ranges[self.peers.rank]]
            owned += self.owned[: len(owned)].view(bfloat16).astype(np.float32)
        return found


class QuantizedChunk(Quantizer):
    """Averages one chunk of DDP, in buffers that it shares with the other chunks."""

    @property
    def max_pieces(self) -> int:
        """See `Passes`."""
        return self._passes.max_pieces

    def average(self, gradient: Array | Sequence[Array], bits: int) -> int:
        """Replace the gradient by the mean, in place; collective. Return the bytes sent."""

        def pack(_: int | None, message: Array) -> None:
            self._passes.encode(gradient, if_any(self.residual), self.square, bits, message)

        self.prepare(bits)
        sizes = [nbytes(one.stop - one.start, bits) for one in self.ranges]
        combine = partial(self._combine, bits)
        messages = allreduce(self.peers, sizes, self._passes.buffer, pack, combine)
        self.steps += 1
        self._passes.decode(messages, self.square, bits, rate_of(self.steps), gradient, surge=SURGE)
        return bytes_sent(self.peers, sizes)

    def _combine(self, bits: int, shard: int, arrived: Array, out: Array) -> None:
        square = self.square[self.ranges[shard]]
        self._passes.combine(arrived, if_any(self.owned[: len(square)]), square, bits, out)


def if_any(residual: Array) -> Array | None:
    """Return a residual as the kernels take it: None without error feedback."""
    return residual if len(residual) else None
