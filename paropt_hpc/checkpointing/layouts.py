"""The order of an array's axes in memory, as `paropt_hpc.averaging.arrays.orders` writes it."""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

import numpy as np

from paropt_hpc.averaging.arrays.leaves import is_tensor
from paropt_hpc.averaging.arrays.orders import C_ORDER, Order
from paropt_hpc.kernels.arrays import Array

BLOCK = 1 << 16  # entries
_MAX_ROWS = 32  # of a tile with long rows


def fortran_order(axes: int) -> Order:
    """Return Fortran's order for so many axes."""
    return tuple(reversed(range(axes))) if axes > 1 else C_ORDER


def order_of(array: Any) -> Order:
    """Return the order of an array of any library; C order if its strides tell none.

    Unlike the vote of an `Averager`, it also places axes of length 1. PyTorch chooses its kernels
    by their strides, and on other ranks such an axis may be longer.
    """
    strides = _strides(array)
    if len(strides) < 2 or 0 in array.shape:
        return C_ORDER
    return _order(tuple(array.shape), tuple(strides))


@lru_cache(1024)  # the arrays of a state have few layouts
def _order(shape: tuple[int, ...], strides: tuple[float, ...]) -> Order:
    axes = tuple(range(len(shape)))
    long = [axis for axis in axes if shape[axis] > 1]
    if not all(strides[axis] for axis in long):  # broadcast
        return C_ORDER
    by_stride = tuple(sorted(axes, key=lambda axis: (-abs(strides[axis]), shape[axis] == 1)))
    # The long axes leave a choice only if there are others.
    ranked = [axis for axis in by_stride if axis in long]
    fitting = [
        order
        for order in (axes, axes[::-1], by_stride)
        if [axis for axis in order if axis in long] == ranked
    ]
    order = next((one for one in fitting if _is_packed(shape, strides, one)), fitting[0])
    return C_ORDER if order == axes else order


def is_c_contiguous(array: Any) -> bool:
    """Return NumPy's flag of this name, for an array of any library."""
    strides = _strides(array)
    long = [axis for axis in range(len(strides)) if array.shape[axis] > 1]
    return _is_packed(array.shape, strides, long)


def tiles(array: Array) -> Iterator[Array]:
    """Yield all entries of a NumPy array as short contiguous vectors, which only its shape decides.

    A tile keeps some rows together, so that it uses whole cache lines in Fortran order too.
    """
    if array.size <= BLOCK:
        yield array.ravel()
        return
    later = (axis for axis in range(1, array.ndim) if array.shape[axis] > 1)
    axis = 0 if len(array) > _MAX_ROWS else next(later)
    for half in np.array_split(array, 2, axis):
        yield from tiles(half)


def _strides(array: Any) -> Sequence[float]:
    """Return them in entries; JAX's arrays have none."""
    if is_tensor(array):
        return tuple(array.stride())
    return [step / max(1, array.dtype.itemsize) for step in getattr(array, "strides", None) or ()]


def _is_packed(shape: Sequence[int], strides: Sequence[float], order: Sequence[int]) -> bool:
    expected = 1
    for axis in reversed(order):
        if strides[axis] != expected:
            return False
        expected *= shape[axis]
    return True
