"""The memory of the state: how it is allocated, and lent to a checkpoint without a copy."""

import weakref

import numpy as np
import torch
from torch import Tensor

from paropt_hpc.torch import _private

ALIGNMENT = 64  # bytes


def empty(n: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Allocate a vector; on the host by NumPy, which unlike PyTorch asks for huge pages."""
    if device.type != "cpu" or n == 0:
        return torch.empty(n, dtype=dtype, device=device)
    nbytes = n * dtype.itemsize
    memory = np.empty(nbytes + ALIGNMENT, np.uint8)
    return torch.from_numpy(memory[-memory.ctypes.data % ALIGNMENT :][:nbytes]).view(dtype)


class CopyOnKeep:
    """A vector on the host that a caller may keep, and that is copied only if it does.

    Attributes
    ----------
    tensor : Tensor
        For the caller; it shares the memory of the vector.
    """

    def __init__(self, vector: Tensor) -> None:
        array = vector.numpy()  # it lives as long as any view of the caller's tensor
        self.tensor, self._vector, self._array = torch.from_numpy(array), vector, weakref.ref(array)
        self._version = _private.version(self.tensor)

    def was_overwritten(self) -> bool:
        """Return whether the caller has changed it in place."""
        return _private.version(self.tensor) != self._version

    def end(self) -> Tensor:
        """Return a vector with these values that nobody else holds."""
        del self.tensor
        vector = self._vector
        if self._array() is None:
            return vector
        return empty(len(vector), vector.dtype, vector.device).copy_(vector)
