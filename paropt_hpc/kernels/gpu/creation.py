"""New arrays on the current GPU. As `xp`, this module takes the place of CuPy for a state."""

from typing import Any

import numpy as np

from paropt_hpc.kernels import device
from paropt_hpc.kernels.device import DeviceArray, required
from paropt_hpc.kernels.device import empty_like as empty_like


def empty(shape: int | tuple[int, ...], dtype: Any = float) -> DeviceArray:
    """Return an uninitialized array."""
    made: DeviceArray = device.empty(shape, dtype, device.nothing_on(required().current_device()))
    return made


def zeros(shape: int | tuple[int, ...], dtype: Any = float) -> DeviceArray:
    """Return an array of zeros."""
    device.clear(made := empty(shape, dtype))
    return made


def asarray(array: Any) -> DeviceArray:
    """Return a vector on a GPU without a copy, or a copy of an array of the host."""
    if not device.is_device(array):
        host = np.ascontiguousarray(array)
        device.put(host, made := empty(host.shape, host.dtype))
        return made
    if not device.view(array).contiguous:
        raise ValueError("an array on a GPU must be contiguous, got a strided one; pass a copy")
    return array if type(array) is DeviceArray else device.vector(array)
