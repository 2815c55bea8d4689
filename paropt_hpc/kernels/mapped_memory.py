"""Arrays of the host that a GPU uses too, such as Numba's mapped and managed arrays.

They are subclasses of ``numpy.ndarray`` with ``__cuda_array_interface__``. The host works on them
as on any NumPy array, but only after the GPU. The wait calls CUDA's driver, and needs no `_cuda`.
"""

import ctypes
import functools
from ctypes import byref, c_uint64, c_void_p
from typing import Any

import numpy as np

_CONTEXT_OF_POINTER = 1  # of CUpointer_attribute


def await_gpu(*arrays: Any) -> None:
    """Wait for the stream of each such array, or view of one; ignore all other objects."""
    for array in arrays:
        while type(array) is not np.ndarray and isinstance(array, np.ndarray):
            if interface := getattr(array, "__cuda_array_interface__", None):
                _synchronize(interface["data"][0] or 0, interface.get("stream") or 0)
                break
            array = array.base  # Numba's slices keep the class, but lose the interface


@functools.cache
def _driver() -> ctypes.CDLL | None:
    try:
        return ctypes.CDLL("libcuda.so.1")
    except OSError:
        return None


def _synchronize(pointer: int, stream: int) -> None:
    """Wait on the array's GPU and on the current one, since each has a default stream."""
    if (driver := _driver()) is None:
        return
    owner, current = c_void_p(), c_void_p()  # they stay null if there is none
    driver.cuPointerGetAttribute(byref(owner), _CONTEXT_OF_POINTER, c_uint64(pointer))
    driver.cuCtxGetCurrent(byref(current))
    for context in {owner.value, current.value} - {None}:
        if not (status := driver.cuCtxPushCurrent_v2(c_void_p(context))):
            status = driver.cuStreamSynchronize(c_void_p(stream))
            driver.cuCtxPopCurrent_v2(byref(c_void_p()))
        if status:
            raise RuntimeError(f"the GPU's work on a mapped array failed with CUDA error {status}")
