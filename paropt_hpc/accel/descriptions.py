"""How the ranks of a lowercase ``allreduce`` find out whether all of them have like arrays.

A rank with a long array passes a description in its place, and any other rank its object. The
library reduces these by `add`. If no rank has a long array, that already is the sum, so such a call
needs no further message. A description is a string, which every serializer of ``MPI.pickle`` takes.
"""

import sys
from contextlib import suppress
from functools import lru_cache
from typing import Any

from paropt_hpc.accel import buffers, tensors

_PREFIX = "\0paropt_hpc.accel\0"
UNLIKE = f"{_PREFIX}unlike"

# Why a call is left to the library, besides the reasons of `buffers` and `tensors`.
NOT_PLAIN = "no plain array"
STRIDES = "strides"
UNLIKE_OBJECTS = "different objects"
_EDITS = {
    STRIDES: "a contiguous copy",
    UNLIKE_OBJECTS: "matching arrays on all ranks",
    buffers.DATATYPE: "float32 or float64",
    tensors.NEEDS_GRADIENT: "x.detach()",
    tensors.LAZY_SIGN: "x.clone()",
}


def why_not_long_array(value: Any) -> str:
    """Return why the library has to sum this object; empty if it need not."""
    if type(type(value)) is not type:  # only then can it be a tensor, and others must stay cheap
        if not tensors.is_tensor(value):
            return NOT_PLAIN
        return tensors.why_not_viewed(value) or why_not_long_array(tensors.view(value))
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
    if reason == tensors.NOT_PLAIN_TENSOR and type(value) is sys.modules["torch"].nn.Parameter:
        return "" if why_not_long_array(value.detach()) else _EDITS[tensors.NEEDS_GRADIENT]
    return _EDITS.get(reason, "")


def object_bytes(value: Any) -> int | None:
    """Return the size of an array, a tensor or bytes; that of other objects would need a pickle."""
    if type(value) is bytes or type(value) is bytearray:
        return len(value)
    if _is_numpys(value) or tensors.is_tensor(value):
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
