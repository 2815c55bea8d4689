"""The entries that other libraries select, as the encoder needs them: by ascending index."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels import device
from paropt_hpc.kernels.mapped_memory import await_gpu
from paropt_hpc.kernels.memory import check_counts, index_dtype
from paropt_hpc.kernels.quantize import Quantized


def without_tensor(given: Any) -> Any:
    """View a PyTorch tensor on the CPU as a NumPy array, and return anything else as it is."""
    return given.detach().numpy() if getattr(given, "is_cpu", False) else given


def as_indices(indices: Any, n: int) -> Any:
    """Return int32 and int64 as ``index_dtype(n)``, and anything else as it is.

    Arrays on a GPU pass through the host.
    """
    if not _is_convertible(indices, n, "i"):
        return indices
    if device.is_device(indices):
        return device.to_device_like(_converted(_on_host(indices), n), indices)
    await_gpu(indices)
    return _converted(indices, n)


def in_order(indices: Any, values: Any, n: int) -> tuple[Any, Any]:
    """Return ascending indices of ``index_dtype(n)``, and their values; neither input changes.

    Arrays on a GPU pass through the host. Indices of that dtype, and arguments of a wrong type or
    shape, are returned as they are, for the encoder to check.
    """
    if not _is_convertible(indices, n, "iu"):
        return indices, values
    if device.is_device(indices):
        moves = device.is_device(values) and device.view(values).contiguous
        found = in_order(_on_host(indices), device.as_host(values) if moves else values, n)
        values = device.to_device_like(found[1], values) if moves else values
        return device.to_device_like(found[0], indices), values
    await_gpu(indices, values)
    check_counts(n, indices.size)
    indices = _converted(indices, n)
    if type(values) is np.ndarray:
        values = np.require(values, requirements=["C", "A"])
    if (indices[:-1] < indices[1:]).all():
        return indices, values
    if isinstance(values, Quantized):
        raise ValueError(
            "the indices of quantized values must be strictly ascending, since neighbors share a "
            "scale; sort the entries before quantize.encode"
        )
    if not isinstance(values, np.ndarray) or values.shape != indices.shape:
        return indices, values
    order = indices.argsort()
    indices = indices[order]
    if (twice := indices[1:][indices[:-1] == indices[1:]]).size:
        raise ValueError(f"indices must be distinct, got {twice[0]} twice; add its values first")
    return indices, values[order]


def _is_convertible(indices: Any, n: int, kinds: str) -> bool:
    is_on_gpu = type(indices) is not np.ndarray and device.is_device(indices)
    view = device.view(indices) if is_on_gpu else indices
    if not isinstance(view, (np.ndarray, device.View)) or view.dtype == index_dtype(n):
        return False
    return len(view.shape) == 1 and view.dtype.kind in kinds and view.dtype.itemsize >= 4


def _on_host(indices: Any) -> NDArray[Any]:
    if not device.view(indices).contiguous:
        raise ValueError("indices must be contiguous, got a strided array; pass a copy")
    return device.as_host(indices)


def _converted(indices: NDArray[Any], n: int) -> NDArray[Any]:
    """Return a copy of ``index_dtype(n)``; refuse what that would wrap around."""
    if indices.size and indices.min() < 0:
        raise ValueError(f"indices must be at least 0, got {indices.min()}; add n to negative ones")
    if indices.size and int(indices.max()) >= n:
        raise ValueError(f"indices must be below n = {n}, got {indices.max()}")
    return np.require(indices, index_dtype(n), ["C", "A"])
