"""Round vectors to 16-bit floats in their own memory, and convert them back."""

import ml_dtypes
import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import device, quantize
from paropt_hpc.kernels.arrays import Array, Scratch, blocks, namespace

_DTYPES = {"float16": np.dtype(np.float16), "bfloat16": np.dtype(ml_dtypes.bfloat16)}


class Rounding:
    """Rounds vectors to 16-bit floats in place, and converts them back.

    Parameters
    ----------
    dtype : {"float16", "bfloat16"}
    """

    def __init__(self, dtype: str) -> None:
        if dtype not in _DTYPES:
            raise ConfigError(f"dtype must be float16, bfloat16 or None, got {dtype!r}")
        self.dtype = dtype
        self._infinity = int(np.array(np.inf, _DTYPES[dtype]).view(np.uint16))
        self._narrow, self._wide = Scratch(), Scratch()

    def narrow(self, entries: Array) -> Array:
        """Round in place; return the 16-bit entries, a view of the first part of the memory.

        If entries overflow, an infinity is written, so that the other ranks notice it.
        """
        halves = _first_half(entries)
        for part in blocks(entries):  # ascending: a block is read before it is overwritten
            values = self._wide.take(entries[part].size, np.float32, namespace(entries))
            with np.errstate(over="ignore"):
                values[:] = entries[part]
            encoded = quantize.encode(values, self.dtype, out=halves[part].view(np.uint8))
            if encoded.saturated:
                halves[part.start] = self._infinity
        on_host = isinstance(halves, np.ndarray)  # CuPy has no bfloat16, `DeviceArray` has
        return (halves if on_host else device.vector(halves)).view(_DTYPES[self.dtype])

    def widen(self, entries: Array) -> None:
        """Convert the result of `narrow`, in the same memory, back to the dtype of `entries`."""
        halves = _first_half(entries)
        for part in reversed(blocks(entries)):  # descending, for the same reason
            narrow = self._narrow.take(halves[part].size, np.uint16, namespace(entries))
            narrow[:] = halves[part]
            wide = self._wide.take(narrow.size, np.float32, namespace(entries))
            entries[part] = quantize.decode(narrow.view(np.uint8), self.dtype, wide.size, out=wide)


def _first_half(entries: Array) -> Array:
    """Return the part of a vector's memory that holds its 16-bit values, as uint16."""
    return entries.view(np.uint16)[: entries.size]
