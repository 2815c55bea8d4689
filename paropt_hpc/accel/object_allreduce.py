"""Finds out whether all ranks pass like arrays or tensors to the lowercase ``allreduce``.

A rank with a long array passes a description in its place, and any other rank its object. The
library reduces these by `add`. If no rank has a long array, that already is the sum, so such a call
needs no further message. A description is a string, which every serializer of ``MPI.pickle`` takes.
"""

import sys
from contextlib import suppress
from functools import lru_cache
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

_PREFIX = "\0paropt_hpc.accel\0"
UNLIKE = f"{_PREFIX}unlike"

# Why a call is left to the library, besides the reasons above and those of `buffers`.
NOT_PLAIN = "no plain array"
STRIDES = "strides"
UNLIKE_OBJECTS = "different objects"
_EDITS = {
    STRIDES: "a contiguous copy",
    UNLIKE_OBJECTS: "matching arrays on all ranks",
    buffers.DATATYPE: "float32 or float64",
    NEEDS_GRADIENT: "x.detach()",
    LAZY_SIGN: "x.clone()",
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


def why_not_long_array(value: Any) -> str:
    """Return why the library has to sum this object; empty if it need not."""
    if type(type(value)) is not type:  # only then can it be a tensor, and others must stay cheap
        if not is_tensor(value):
            return NOT_PLAIN
        return why_not_viewed(value) or why_not_long_array(view(value))
    if type(value) is not getattr(sys.modules.get("numpy"), "ndarray", None):
        return NOT_PLAIN
    if value.size < buffers.MIN_COUNT or not value.ndim:
        return buffers.SHORT
    if value.dtype.char not in buffers.ITEMSIZES or not value.dtype.isnative:
        return buffers.DATATYPE
    # Pickling gives a slice of an array in C order that order. For other strides it varies.
    if not value.flags.forc and [*value.strides] != sorted(value.strides, reverse=True):
        return STRIDES
    return ""


def edit_for(reason: str, value: Any = None) -> str:
    """Return what would be taken in place of a term that was left for this reason, if anything."""
    if reason == NOT_PLAIN and _is_numpys(value):
        numpy = sys.modules["numpy"]
        is_masked = isinstance(value, getattr(sys.modules.get("numpy.ma"), "MaskedArray", ()))
        return "" if is_masked or why_not_long_array(numpy.asarray(value)) else "np.asarray(x)"
    if reason == NOT_PLAIN_TENSOR and type(value) is sys.modules["torch"].nn.Parameter:
        return "" if why_not_long_array(value.detach()) else _EDITS[NEEDS_GRADIENT]
    return _EDITS.get(reason, "")


def object_bytes(value: Any) -> int | None:
    """Return the size of an array, a tensor or bytes; that of other objects would need a pickle."""
    if type(value) is bytes or type(value) is bytearray:
        return len(value)
    if _is_numpys(value) or is_tensor(value):
        with suppress(Exception):  # a sparse tensor has none, and a subclass may raise anything
            return int(value.nbytes)
    return None


def _is_numpys(value: Any) -> bool:
    numpy = sys.modules.get("numpy")
    return issubclass(type(value), (getattr(numpy, "ndarray", ()), getattr(numpy, "generic", ())))


def order_of(array: Any) -> Any:
    """Return the order of an array's sum."""
    return "F" if array.flags.fnc else "C"


def describe(array: Any, spelling: str) -> str:
    """Return a text that is equal for arrays, or tensors, of one shape, dtype and order."""
    return _text(array.shape, array.dtype.char, array.flags.fnc, spelling)


@lru_cache(maxsize=256)
def _text(*form: object) -> str:
    return f"{_PREFIX}{form}"


def add(left: Any, right: Any) -> Any:
    """Return the sum of two objects, their common description, or `UNLIKE`."""
    if type(left) is not str and type(right) is not str:
        return left + right
    is_left_described = type(left) is str and left.startswith(_PREFIX)
    is_right_described = type(right) is str and right.startswith(_PREFIX)
    if not (is_left_described or is_right_described):
        return left + right
    return left if is_left_described and is_right_described and left == right else UNLIKE
