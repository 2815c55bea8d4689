"""Vectors of state that the widest loads of a kernel read without splitting a cache line."""

from typing import Any

import numpy as np

# A whole page, since a load waits for a recent store to the same place in another page. NumPy's
# long arrays begin at byte 16 of one, so the stores to this vector stay behind their loads.
_PAGE = 4096


def aligned_zeros(size: int, dtype: Any, xp: Any = np) -> Any:
    """Return a vector of zeros, which on the host begins at a page unless it is short."""
    nbytes = size * np.dtype(dtype).itemsize
    if xp is not np or nbytes < 16 * _PAGE:
        return xp.zeros(size, dtype)
    memory = np.zeros(nbytes + _PAGE, np.uint8)
    return np.ndarray(size, dtype, memory, offset=-memory.ctypes.data % _PAGE)
