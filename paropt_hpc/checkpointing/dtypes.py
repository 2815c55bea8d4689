"""A dtype as text, and the fields of structured arrays.

NumPy's own ``descr`` loses the alignment and bfloat16, and refuses fields that are out of order.
"""

import json
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

import numpy as np

from paropt_hpc.kernels.arrays import Array


def to_text(dtype: np.dtype[Any]) -> str:
    """Return the name of a plain dtype, and JSON for a structured one."""
    return _name(dtype) if dtype.names is None else json.dumps(_description(dtype))


@lru_cache  # NumPy takes longer for a name than the disk for a small array
def _name(dtype: np.dtype[Any]) -> str:
    return str(dtype)


def from_text(text: str) -> np.dtype[Any]:
    """Undo `to_text`."""
    return _built(json.loads(text) if text.startswith("{") else text)


@lru_cache
def is_floating(dtype: np.dtype[Any]) -> bool:
    """Return whether it is a real or complex float, including those of ml_dtypes."""
    return "float" in dtype.name or "complex" in dtype.name


def plain_fields(array: Array) -> Iterator[Array]:
    """Yield a view of each innermost field, or the array itself if it has no fields."""
    if array.dtype.names is None:
        yield array
    for name in array.dtype.names or ():
        yield from plain_fields(array[name])


def _description(dtype: np.dtype[Any]) -> Any:
    if dtype.subdtype:
        return [_description(dtype.base), dtype.shape]
    if dtype.fields is None:
        return str(dtype)
    fields = [dtype.fields[name] for name in dtype.names or ()]
    return {
        "names": dtype.names,
        "formats": [_description(field[0]) for field in fields],
        "offsets": [field[1] for field in fields],
        "titles": [field[2] if len(field) > 2 else None for field in fields],
        "itemsize": dtype.itemsize,
        "aligned": dtype.isalignedstruct,
    }


def _built(description: Any) -> np.dtype[Any]:
    match description:
        case [base, shape]:
            description = _built(base), tuple(shape)
        case {"formats": formats}:
            description = {**description, "formats": list(map(_built, formats))}
    dtype: np.dtype[Any] = np.dtype(description)
    return dtype
