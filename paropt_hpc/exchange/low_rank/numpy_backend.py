"""The operations of the array codec, for NumPy; a subclass has those of PyTorch's devices."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from paropt_hpc.errors import CollectiveMismatch
from paropt_hpc.exchange.reduce_scatter import cut
from paropt_hpc.kernels import block_sync, few_bits, subspace
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.block_sync import Code


class Operations:
    """`xp` is the module of the arrays."""

    xp: Any = np
    product: Any = staticmethod(subspace.product)
    total: Any = staticmethod(subspace.total)
    orthonormalize: Any = staticmethod(subspace.orthonormalize)
    encode: Any = staticmethod(few_bits.encode)
    decode: Any = staticmethod(few_bits.decode)

    def accelerated(self, codec: Any) -> Any:
        """Return a device's kernels for the state of an array codec, or else that codec."""
        return codec

    def complete(self, codec: Any) -> None:
        """Do what a device has put off of the last step of a codec."""

    def placed(self, array: Array) -> Array:
        """Return an array or a tensor in this memory."""
        return np.asarray(array)

    def zeros(self, shape: int | tuple[int, ...], dtype: str = "float32") -> Array:
        """Return a new array; "uint16" stands for the state of `paropt_hpc.kernels.few_bits`."""
        return np.zeros(shape, dtype)

    def empty(self, n: int, dtype: str = "float32") -> Array:
        """Return a new vector with any content."""
        return np.empty(n, dtype)

    def joined(self, pieces: Sequence[Array]) -> Array:
        """Return a copy of some vectors as one, in float32."""
        return np.concatenate(pieces).astype(np.float32, copy=False)

    def spread(self, vector: Array, pieces: Sequence[Array]) -> None:
        """Copy a vector into consecutive pieces."""
        for piece in pieces:
            piece[:], vector = vector[: len(piece)], vector[len(piece) :]

    def select(self, values: Array, spans: list[int], code: Code, out: Array) -> None:
        """Move the largest entries of each block into a message; each span begins a block."""
        for own, data in zip(cut(values, spans), cut(out, map(code.nbytes, spans)), strict=True):
            block_sync.reselect(own, [], code, code, data)

    def add(self, values: Array, spans: list[int], code: Code, messages: Sequence[Array]) -> None:
        """Add the entries of some messages of `select`, in their order."""
        each = (cut(one, map(code.nbytes, spans)) for one in messages)
        for own, *data in zip(cut(values, spans), *each, strict=True):
            block_sync.add(own, data, code)

    def require(self, condition: Array, text: str) -> None:
        """Raise unless a condition, which is the same on all ranks, holds."""
        if not condition:
            raise CollectiveMismatch(text)
