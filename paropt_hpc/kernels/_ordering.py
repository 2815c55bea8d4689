"""The entries that other libraries select, as the encoder needs them: by ascending index."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels import device
from paropt_hpc.kernels.mapped import await_gpu
from paropt_hpc.kernels.memory import check_counts, index_dtype
from paropt_hpc.kernels.quantize import Quantized


def without_tensor(given: Any) -> Any:
    """View a PyTorch tensor on the CPU as a NumPy array, and return anything else as it is."""
    return given.detach().numpy() if getattr(given, "is_cpu", False) else given


def in_order(indices: Any, values: Any, n: int) -> tuple[Any, Any]:
    """Return ascending indices of ``index_dtype(n)``, and their values; neither input changes.

    Arrays on a GPU pass through the host. Indices of that dtype, and arguments of a wrong type or
    shape, are returned as they are, for the encoder to check.
    """
    view = device.view(indices) if device.is_device(indices) else indices
    if not isinstance(view, np.ndarray | device.View) or len(view.shape) != 1:
        return indices, values
    if view.dtype.kind not in "iu" or view.dtype.itemsize < 4 or view.dtype == index_dtype(n):
        return indices, values
    if isinstance(view, device.View):
        if not view.contiguous:
            raise ValueError("indices must be contiguous, got a strided array; pass a copy")
        moves = device.is_device(values) and device.view(values).contiguous
        found = in_order(device.as_host(indices), device.as_host(values) if moves else values, n)
        values = device.to_device_like(found[1], values) if moves else values
        return device.to_device_like(found[0], indices), values
    await_gpu(indices, values)
    check_counts(n, indices.size)
    _check_range(indices, n)
    indices = np.require(indices, index_dtype(n), ["C", "A"])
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


def _check_range(indices: NDArray[Any], n: int) -> None:
    """Refuse what a narrower dtype would wrap around."""
    if indices.size and indices.min() < 0:
        raise ValueError(f"indices must be at least 0, got {indices.min()}; add n to negative ones")
    if indices.size and int(indices.max()) >= n:
        raise ValueError(f"indices must be below n = {n}, got {indices.max()}")
