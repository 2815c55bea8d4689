"""The kernels and the memory of the rule, for NumPy's arrays; a subclass has those of a GPU."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from paropt_hpc.errors import CollectiveMismatch
from paropt_hpc.kernels import block_sync, few_bits, scaling
from paropt_hpc.kernels.arrays import Array, Scratch
from paropt_hpc.kernels.block_sync import Code

# OpenBLAS repacks a large matrix, which takes as long as its thin product; not so a band of rows.
_BAND, _MAX_UNPACKED = 16, 10**6  # rows, and multiplications
_TILE = 1 << 16  # entries


class TopKPasses:
    """One for each thread. `xp` is the module of the arrays."""

    xp: Any = np
    magnitudes: Any = staticmethod(scaling.magnitudes)
    accumulate: Any = staticmethod(scaling.accumulate)
    scale: Any = staticmethod(scaling.scale)
    encode: Any = staticmethod(few_bits.encode)
    decode: Any = staticmethod(few_bits.decode)

    def __init__(self) -> None:
        self._scratch = Scratch()

    def placed(self, array: Array) -> Array:
        """Return an array of the host in this memory."""
        return array

    def zeros(self, shape: int | tuple[int, ...], dtype: str = "float32") -> Array:
        """Return a new array; "uint16" stands for the state of `paropt_hpc.kernels.few_bits`."""
        return np.zeros(shape, dtype)

    def scratch(self, n: int) -> Array:
        """Return n numbers with any values, for one call."""
        return self._scratch.take(n, np.float32)

    def spread(self, vector: Array, pieces: Sequence[Array]) -> None:
        """Copy a vector into consecutive pieces."""
        with np.errstate(over="ignore"):
            for piece in pieces:
                piece[:], vector = vector[: len(piece)], vector[len(piece) :]

    def thin_product(self, matrices: Array, thin: Array) -> Array:
        """Return ``matrices @ thin``."""
        (count, m, n), thin = matrices.shape, np.ascontiguousarray(thin)
        if m % _BAND or _BAND * thin[0].size > _MAX_UNPACKED:
            return matrices @ thin
        bands = matrices.reshape(count, m // _BAND, _BAND, n)
        return (bands @ thin[:, None]).reshape(count, m, thin.shape[2])

    def subtract_product(self, matrices: Array, first: Array, second: Array) -> None:
        """Subtract ``first @ second``, in tiles that stay in the cache."""
        rows = max(4 * _BAND, _TILE // matrices[:, 0].size)
        for at in range(0, matrices.shape[1], rows):
            tile = matrices[:, at : at + rows]
            product = self.scratch(tile.size).reshape(tile.shape)
            tile -= np.matmul(first[:, at : at + rows], second, out=product)

    def select(self, values: Array, code: Code, out: Array) -> None:
        """Move the largest entries of each block into a message."""
        block_sync.reselect(values, [], code, code, out)

    def add(self, values: Array, messages: Sequence[Array], code: Code) -> None:
        """Add the entries of some messages of `select`, in their order."""
        block_sync.add(values, messages, code)

    def require(self, condition: Array, text: str) -> None:
        """Raise unless a condition, which is the same on all ranks, holds."""
        if not condition:
            raise CollectiveMismatch(text)
