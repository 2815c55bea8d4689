"""Gossip on copies of the parameters that quantized differences update.

A message has the format of `paropt_hpc.kernels.few_bits`, with a second moment of 0 and rounding to
nearest. It needs no residual, since its error stays in the next difference. Sender and receivers
add the same decoded values, so that their copies are bitwise identical. Values that are not finite
are left out: they would stay in a copy for ever.

All vectors are on the host, and either float32 or float64.
"""

from collections.abc import Sequence

import numpy as np

from paropt_hpc.kernels import few_bits
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.backend import fast_path


def publish(params: Array, copy: Array, share: float, bits: int, message: Array) -> None:
    """Write the message of ``share * (params - copy)``, and add its decoded values to `copy`."""
    if native := fast_path(params, copy):
        native.gossip_publish(params, copy, share, bits, message)
        return
    with np.errstate(all="ignore"):
        change = _or_zero((share * (params - copy)).astype(np.float32))
    few_bits.encode(change, _zeros(copy), _zeros(copy), bits, message)
    _add(message, bits, copy)


def pull(
    params: Array, own: Array, bits: int, neighbors: Sequence[tuple[Array, Array | None, float]]
) -> None:
    """Add ``weight * (copy - own)`` to `params` for each neighbor's (copy, message, weight).

    A message that is not None is first added to the copy. `params` may be `own` itself.
    """
    if native := fast_path(params, own):
        native.gossip_pull(params, own, bits, neighbors)
        return
    for copy, message, weight in neighbors:
        if message is not None:
            _add(message, bits, copy)
        with np.errstate(all="ignore"):
            params += _or_zero(params.dtype.type(weight) * (copy - own))


def _add(message: Array, bits: int, copy: Array) -> None:
    change = np.empty(copy.size, np.float32)
    few_bits.decode(message, _zeros(copy), bits, 0.0, change)
    copy += _or_zero(change)


def _or_zero(values: Array) -> Array:
    return np.nan_to_num(values, posinf=0, neginf=0)


def _zeros(copy: Array) -> Array:
    return np.zeros(few_bits.padded(copy.size), np.uint16)
