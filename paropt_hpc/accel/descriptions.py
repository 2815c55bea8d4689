"""How the ranks of a lowercase ``allreduce`` find out whether all of them have like arrays.

A rank with a long array passes a description in its place, and any other rank its object. The
library reduces these by `add`. If no rank has a long array, that already is the sum, so such a call
needs no further message. A description is a string, which every serializer of ``MPI.pickle`` takes.
"""

import sys
from functools import lru_cache
from typing import Any

from paropt_hpc.accel import buffers

_PREFIX = "\0paropt_hpc.accel\0"
UNLIKE = f"{_PREFIX}unlike"


def why_not_long_array(value: Any) -> str:
    """Return why the library has to sum this object; empty if it need not."""
    if type(value) is not getattr(sys.modules.get("numpy"), "ndarray", None):
        return "no plain array"
    if value.size < buffers.MIN_COUNT or not value.ndim:
        return buffers.SHORT
    if value.dtype.char not in buffers.ITEMSIZES or not value.dtype.isnative:
        return buffers.DATATYPE
    # Pickling gives a slice of an array in C order that order. For other strides it varies.
    if not value.flags.forc and [*value.strides] != sorted(value.strides, reverse=True):
        return "strides"
    return ""


def order_of(array: Any) -> Any:
    """Return the order of an array's sum."""
    return "F" if array.flags.fnc else "C"


def describe(array: Any) -> str:
    """Return a text that is equal for arrays of one shape, dtype and order."""
    return _text(array.shape, array.dtype.char, array.flags.fnc)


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
