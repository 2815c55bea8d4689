"""The reference implementation of `paropt_hpc.kernels.gossip`, whose results are binding."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels.reference.few_bits import ROW, few_bits_decode, few_bits_encode

_Array = NDArray[Any]


@np.errstate(all="ignore")
def gossip_extrapolate(params: _Array, velocity: _Array, momentum: float) -> None:
    """Decay the velocity, and add it."""
    velocity *= momentum
    # Subnormal numbers are slow, and the smallest ones would never decay.
    velocity[abs(velocity) < np.finfo(velocity.dtype).tiny] = 0
    params += velocity


@np.errstate(all="ignore")
def gossip_publish(
    params: _Array,
    copy: _Array,
    share: float,
    bits: int,
    message: _Array,
    velocity: _Array | None,
    momentum: float,
    counts: _Array | None = None,
) -> int:
    """Return how many parameters are not finite; `counts` gets that, and the number of NaNs."""
    if velocity is not None:
        gossip_extrapolate(params, velocity, momentum)
    change = or_zero((share * (params - copy)).astype(np.float32 if bits else copy.dtype))
    if bits and copy.size:
        few_bits_encode([change], _zeros(copy), _zeros(copy), bits, message)
        add_change(message, bits, copy)
    else:
        copy += change
    nonfinite = int(np.count_nonzero(~np.isfinite(params)))
    if counts is not None:
        counts[:] = nonfinite, np.count_nonzero(np.isnan(params))
    return nonfinite


@np.errstate(all="ignore")
def gossip_pull(
    params: _Array,
    own: _Array,
    bits: int,
    neighbors: Sequence[Any],
    velocity: _Array | None,
    retention: float = 1.0,
) -> None:
    """Move toward each neighbor's (copy, message, weight)."""
    total = params if velocity is None else np.zeros_like(params)
    for copy, message, weight in neighbors:
        if message is not None and copy.size:
            add_change(message, bits, copy)
        move = params.dtype.type(weight) * (copy - own)
        spreads = velocity is not None and retention == 1
        total += np.where(copy == own, 0, move) if spreads else or_zero(move)
    if velocity is not None:
        params += total
        velocity[:] = or_zero(velocity + retention * total)


def add_change(message: _Array, bits: int, copy: _Array) -> None:
    """Add the decoded values of a message to a reference vector."""
    change = np.empty(copy.size, np.float32)
    few_bits_decode(message, _zeros(copy), bits, 0.0, [change])
    copy += or_zero(change)


def or_zero(values: _Array) -> _Array:
    """Return the values with 0 for those that are not finite."""
    return np.nan_to_num(values, posinf=0, neginf=0)


def _zeros(copy: _Array) -> _Array:
    return np.zeros(-(-copy.size // ROW) * ROW, np.uint16)
