"""Gossip on copies of the parameters that quantized differences update.

A message has the format of `paropt_hpc.kernels.few_bits`, with a second moment of 0 and rounding to
nearest. It needs no residual, since its error stays in the next difference. Sender and receivers
add the same decoded values, so that their copies are bitwise identical. Values that are not finite
are left out, and counted: they would stay in a copy for ever.

All vectors are on the host, and either float32 or float64.
"""

from collections.abc import Sequence

import numpy as np

from paropt_hpc.kernels import few_bits
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.backend import fast_path


def extrapolate(params: Array, velocity: Array, momentum: float) -> None:
    """Multiply `velocity` by `momentum`, and add it to `params`."""
    if native := fast_path(params, velocity):
        native.gossip_extrapolate(params, velocity, momentum)
        return
    with np.errstate(all="ignore"):
        velocity *= momentum
        # Subnormal numbers are slow, and the smallest ones would never decay.
        velocity[abs(velocity) < np.finfo(velocity.dtype).tiny] = 0
        params += velocity


def publish(
    params: Array,
    copy: Array,
    share: float,
    bits: int,
    message: Array,
    *,
    velocity: Array | None = None,
    momentum: float = 0.0,
) -> int:
    """Write the message of ``share * (params - copy)``, and add its decoded values to `copy`.

    With 0 bits there is no message, and the exact values are added. With a `velocity`, the same
    pass first does `extrapolate`. Returns the number of parameters that are not finite.
    """
    if native := fast_path(params, copy):
        return int(native.gossip_publish(params, copy, share, bits, message, velocity, momentum))
    if velocity is not None:
        extrapolate(params, velocity, momentum)
    with np.errstate(all="ignore"):
        change = _or_zero((share * (params - copy)).astype(np.float32 if bits else copy.dtype))
    if bits:
        few_bits.encode(change, _zeros(copy), _zeros(copy), bits, message)
        _add(message, bits, copy)
    else:
        copy += change
    return int(np.count_nonzero(~np.isfinite(params)))


def pull(
    params: Array,
    own: Array,
    bits: int,
    neighbors: Sequence[tuple[Array, Array | None, float]],
    velocity: Array | None = None,
) -> None:
    """Add ``weight * (copy - own)`` to `params` for each neighbor's (copy, message, weight).

    A message that is not None is first added to the copy. `params` may be `own` itself. With a
    `velocity`, the sum of the moves is added to both, and a NaN in a copy reaches `params`.
    """
    if native := fast_path(params, own):
        native.gossip_pull(params, own, bits, neighbors, velocity)
        return
    total = params if velocity is None else np.zeros_like(params)
    with np.errstate(all="ignore"):
        for copy, message, weight in neighbors:
            if message is not None:
                _add(message, bits, copy)
            move = params.dtype.type(weight) * (copy - own)
            total += _or_zero(move) if velocity is None else np.where(copy == own, 0, move)
        if velocity is not None:
            params += total
            velocity[:] = _or_zero(velocity + total)


def _add(message: Array, bits: int, copy: Array) -> None:
    change = np.empty(copy.size, np.float32)
    few_bits.decode(message, _zeros(copy), bits, 0.0, change)
    copy += _or_zero(change)


def _or_zero(values: Array) -> Array:
    return np.nan_to_num(values, posinf=0, neginf=0)


def _zeros(copy: Array) -> Array:
    return np.zeros(few_bits.padded(copy.size), np.uint16)
