"""Arithmetic in place, bitwise alike on the host and on a GPU, where CuPy flushes subnormals."""

import numpy as np

from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array, copied
from paropt_hpc.kernels.backend import for_long_vectors
from paropt_hpc.kernels.memory import FLOATS, memory_of


def scale(vector: Array, factor: float) -> None:
    """Multiply by a factor, which is first rounded to the dtype of the vector."""
    if _has_kernel(vector):
        memory_of(vector).kernels().scale(vector, float(factor))
    elif type(factor) is float and (kernels := for_long_vectors(vector)):
        # NumPy would multiply by a scalar of its own in the wider precision of both.
        kernels.scale(vector, factor)
    else:
        vector *= factor


def add(out: Array, vector: Array) -> None:
    """Add a vector to `out`."""
    if _has_kernel(out, vector):
        memory_of(out).kernels().add(out, vector)
    else:
        out += vector


def subtract(out: Array, vector: Array) -> None:
    """Subtract a vector from `out`."""
    if _has_kernel(out, vector):
        scale(negative := copied(vector), -1)
        add(out, negative)
    else:
        out -= vector


def clear_at(vector: Array, indices: Array) -> None:
    """Set the entries at some ascending indices to 0."""
    if type(vector) is device.DeviceArray:
        memory_of(vector).kernels().scatter_add(vector, indices, None, 0)
    else:
        vector[indices] = 0


def _has_kernel(*vectors: Array) -> bool:
    """Return whether our CUDA kernels apply. PyTorch keeps subnormals, and may lack them."""
    if type(vectors[0]) is np.ndarray or device.library_of(vectors[0]) == "torch":
        return False
    if not all(map(device.is_device, vectors)):
        return False
    first, *_ = views = [device.view(one) for one in vectors]
    return first.dtype in FLOATS and all(
        one.contiguous and (one.shape, one.dtype) == (first.shape, first.dtype) for one in views
    )
