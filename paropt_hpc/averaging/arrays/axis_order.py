"""The order in which the vector holds the axes of an array, and the ranks' vote on it; local.

An *order* lists the axes from the outermost to the innermost, as `numpy.transpose` takes them, and
is empty for C order. The pairs of a complex array count as its last axis. An array that has the
vector's order in memory need not be transposed.
"""

from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.averaging.arrays import leaves
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.arrays import Array

Order = tuple[int, ...]
Orders = Mapping[str, Order]  # by path, without the arrays in C order

C_ORDER: Order = ()


class Weight(IntEnum):
    """Why a rank votes for an order. Only the heaviest votes count."""

    NONE = 0  # any order suits it
    LAYOUT = 1  # its array has this order
    EARLIER = 2  # earlier calls had it, and the order of a sum decides its last bits
    STATE = 3  # its residuals or copies have it


class Vote(NamedTuple):
    """The order that a rank asks for."""

    weight: int
    order: Order = C_ORDER


ABSTAINS = Vote(Weight.NONE)
FOR_C_ORDER = Vote(Weight.LAYOUT)


def vote_of(leaf: Any) -> Vote:
    """Return the order of a real array. JAX's arrays and those on a GPU count as C-ordered."""
    if leaves.is_tensor(leaf) and leaf.is_cpu:
        strides = leaf.stride()
    elif isinstance(leaf, np.ndarray):
        strides = leaf.strides
    else:
        return FOR_C_ORDER
    long = [axis for axis, length in enumerate(leaf.shape) if length > 1]
    if 0 in leaf.shape or not all(strides[axis] for axis in long):  # empty, or broadcast
        return ABSTAINS
    by_stride = sorted(long, key=lambda axis: -abs(strides[axis]))
    if by_stride == long:
        return FOR_C_ORDER
    # An axis of length 1 may have any stride, so it stays in its place.
    moved = dict(zip(long, by_stride, strict=True))
    return Vote(Weight.LAYOUT, tuple(moved.get(axis, axis) for axis in range(leaf.ndim)))


def elected(votes: Iterable[Vote], name: str) -> Order:
    """Return the order that all the heaviest votes on an array name, or else C order."""
    distinct = sorted(set(votes))
    weight = distinct[-1].weight
    first, *others = (one.order for one in distinct if one.weight == weight)
    if others and weight == Weight.STATE:
        raise ConfigError(
            f"all ranks must load states of the same run, got {name} with its axes in the orders "
            f"{first or 'of C'} and {others[0]}; load those of one run, or start without them"
        )
    return C_ORDER if others else first


def as_in_vector(array: Array, order: Order) -> Array:
    """Return the view of a NumPy array whose C order is that of the vector."""
    return array.transpose(order) if order else array


def as_array(part: Array, shape: tuple[int, ...], order: Order) -> Array:
    """Return an array's part of a NumPy vector as a view with its shape."""
    if not order:
        return part.reshape(shape)
    return part.reshape([shape[axis] for axis in order]).transpose(np.argsort(order))
