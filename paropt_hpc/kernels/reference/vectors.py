"""The reference of the CUDA kernels for which the host needs only NumPy."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

_Array = NDArray[Any]


@np.errstate(all="ignore")
def pack(arrays: Sequence[_Array], vector: _Array) -> None:
    """Copy arrays of any floats to consecutive parts of a vector."""
    for array in arrays:
        vector[: array.size], vector = array.ravel(), vector[array.size :]


@np.errstate(all="ignore")
def unpack(vector: _Array, arrays: Sequence[_Array]) -> None:
    """Copy the parts back, in their order."""
    for array in arrays:
        array[...], vector = vector[: array.size].reshape(array.shape), vector[array.size :]


def scale(array: _Array, factor: float) -> None:
    """Multiply in place."""
    weighted_sum(array, array, factor, [], [])


@np.errstate(all="ignore")
def weighted_sum(
    out: _Array, own: _Array, own_weight: float, copies: Sequence[_Array], weights: Sequence[float]
) -> None:
    """Write ``own_weight * own`` plus the weighted copies, in their order; `out` may be `own`."""
    out[...] = out.dtype.type(own_weight) * own
    for copy, weight in zip(copies, weights, strict=True):
        out += out.dtype.type(weight) * copy


def keep_finite(array: _Array) -> None:
    """Set infinities and NaNs to 0."""
    array[~np.isfinite(array)] = 0
