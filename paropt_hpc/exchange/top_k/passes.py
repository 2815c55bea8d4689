"""The kernels and the memory of the rule, for NumPy's arrays; a subclass has those of a GPU."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from paropt_hpc.errors import CollectiveMismatch
from paropt_hpc.kernels import block_sync, few_bits, scaling
from paropt_hpc.kernels.arrays import Array, Scratch
from paropt_hpc.kernels.block_sync import Code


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
