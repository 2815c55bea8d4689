"""PyTorch's tensors as terms of the lowercase ``allreduce``. Nothing here imports PyTorch."""

import sys
from types import SimpleNamespace
from typing import Any

from paropt_hpc.accel import buffers

NOT_PLAIN_TENSOR = "no plain tensor"
NEEDS_GRADIENT = "needs a gradient"
LAZY_SIGN = "conj or neg bit"

_TYPESTRS = {
    "torch.float32": "=f4",
    "torch.float64": "=f8",
    "torch.complex64": "=c8",
    "torch.complex128": "=c16",
}


def is_tensor(value: Any) -> bool:
    """Return whether an object is a tensor, possibly of a subclass."""
    kind = getattr(sys.modules.get("torch"), "Tensor", None)
    return isinstance(kind, type) and issubclass(type(value), kind)


def why_not_viewed(tensor: Any) -> str:
    """Return why a tensor's memory is not that of a long array of floats; empty if it is."""
    torch = sys.modules["torch"]
    if type(tensor) is not torch.Tensor or tensor.layout is not torch.strided or tensor.is_nested:
        return NOT_PLAIN_TENSOR
    if tensor.numel() < buffers.MIN_COUNT:
        return buffers.SHORT
    if not tensor.is_cpu:
        return buffers.ON_GPU
    if str(tensor.dtype) not in _TYPESTRS:
        return buffers.DATATYPE
    if tensor.requires_grad:
        return NEEDS_GRADIENT
    if tensor.is_conj() or tensor.is_neg():
        return LAZY_SIGN
    try:
        return "" if tensor.untyped_storage().data_ptr() else NOT_PLAIN_TENSOR
    except RuntimeError:  # a tensor inside vmap has no memory of its own
        return NOT_PLAIN_TENSOR


def view(tensor: Any) -> Any:
    """Return an array on a tensor's memory; ``Tensor.numpy`` would forbid a later resize."""
    import numpy as np

    itemsize = tensor.element_size()
    interface = {
        "version": 3,
        "data": (tensor.data_ptr(), False),
        "typestr": _TYPESTRS[str(tensor.dtype)],
        "shape": tuple(tensor.shape),
        "strides": tuple(itemsize * stride for stride in tensor.stride()),
    }
    return np.asarray(SimpleNamespace(__array_interface__=interface, owner=tensor))


def empty_like(tensor: Any, order: str) -> Any:
    """Return a new tensor in C order, or in the Fortran order of the given one."""
    torch = sys.modules["torch"]
    layout = torch.preserve_format if order == "F" else torch.contiguous_format
    return torch.empty_like(tensor, memory_format=layout)
