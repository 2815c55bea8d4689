"""The codec of the all-reduce with a tolerance.

``csrc/kernels/tolerance/tolerance.hpp`` has its contract and its format.
"""

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import MessageError

Floats = NDArray[np.floating[Any]]
Bytes = NDArray[np.uint8]

BLOCK = 128
_ROWS = 8
_COLUMNS = 16
_MANY_SMALL = 16
_FEW_STEPS = 8
_BIAS = 1023
_BOUND_BITS = 19
_DROPPED = 63 - _BOUND_BITS  # the bits of a double that a bound does not keep
_REJECTED = 0x7FF << (_BOUND_BITS - 11)
_EXPONENTS = {4: (-126, 120), 8: (-990, 1016)}  # the range of steps, by the bytes of a number


class Hop(NamedTuple):
    """What one node of the ring does; only a block's owner has the last two."""

    arrived_width: int
    width: int
    rtol: float = 0.0
    divisor: int = 1


def record_bytes(width: int) -> int:
    """Return the bytes of an encoded block."""
    return 4 + BLOCK // 8 * width


@np.errstate(all="ignore")
def tolerance_encode(own: Floats, arrived: Bytes | None, hop: Hop, message: Bytes) -> None:
    """Write the records of `own` plus what has `arrived`."""
    blocks = own.reshape(-1, BLOCK)
    earlier = np.zeros(len(blocks))
    was_coarse = np.zeros(len(blocks), bool)
    if arrived is not None:
        was_coarse = arrived[3 :: record_bytes(hop.arrived_width)] & 0x40 != 0
        decoded, earlier = decoded_with_bounds(arrived, hop.arrived_width, own.dtype)
        blocks = (decoded + blocks) / hop.divisor
        earlier = earlier / hop.divisor
    numbers = blocks.astype(np.float64)
    lowest, highest = _EXPONENTS[own.itemsize]
    peak = abs(numbers).max(axis=1)
    is_signed = np.asarray((numbers < 0).any(axis=1), np.int64)
    bits = np.minimum(hop.width - is_signed, 31)
    exponent = np.frexp(peak)[1] - bits
    exponent += peak > np.ldexp(2.0**bits - 1, exponent)
    exponent = np.where(peak > 0, np.maximum(exponent, lowest), lowest)
    step = np.ldexp(1.0, exponent)
    bound = earlier + np.where(peak > 0, step / (1 + is_signed), 0)

    limit = (_FEW_STEPS * np.maximum(step, 2 * earlier * was_coarse)).astype(own.dtype)
    is_small = ((blocks != 0) | was_coarse[:, None]) & (abs(blocks) < limit[:, None])
    is_coarse = is_small.sum(axis=1) >= _MANY_SMALL
    passes = (peak < 2.0**highest) & ((peak < 2.0**126) | (peak >= 2.0**130)) & np.isfinite(bound)
    if hop.rtol:
        passes &= (bound <= hop.rtol * (peak - earlier)) & ~is_coarse
    else:
        is_coarse |= was_coarse

    codes = np.rint(numbers / step[:, None])
    lifted = np.maximum(codes, numbers > 0)
    codes = np.where(is_signed[:, None], codes + 2 ** (hop.width - 1), lifted)
    rounded_up = -(-bound.view(np.int64) >> _DROPPED)
    header = is_signed << 31 | is_coarse * 2**30 | (exponent + _BIAS) << _BOUND_BITS | rounded_up
    records = message.reshape(-1, record_bytes(hop.width))
    records[:, :4] = np.where(passes, header, _REJECTED).astype("<u4")[:, None].view(np.uint8)
    records[:, 4:] = _packed(np.where(passes[:, None], codes, 0).astype(np.int64), hop.width)


def tolerance_decode(message: Bytes, width: int, out: Floats) -> None:
    """Write the numbers of the records, and zeros for rejected ones."""
    out[:] = decoded_with_bounds(message, width, out.dtype)[0].ravel()


@np.errstate(all="ignore")
def decoded_with_bounds(message: Bytes, width: int, dtype: np.dtype[Any]) -> tuple[Any, Any]:
    """Return the blocks, and the bound on each one's error, which is infinite if it is rejected."""
    records = message.reshape(-1, record_bytes(width))
    header = records[:, :4].copy().view("<u4").astype(np.int64)
    passes = header & _REJECTED != _REJECTED
    exponent = (header >> _BOUND_BITS & 0x7FF) - _BIAS
    if (passes & (exponent != exponent.clip(*_EXPONENTS[dtype.itemsize]))).any():
        raise MessageError("a block has a step outside its dtype's range; the message is damaged")
    codes = _unpacked(records[:, 4:], width) - (header >> 31 << width - 1)
    blocks = np.ldexp(codes.astype(np.int32).astype(dtype), exponent)
    bound = (header % 2**_BOUND_BITS << _DROPPED).view(np.float64)
    return np.where(passes, blocks, 0), np.where(passes, bound, np.inf)[:, 0]


def _byte_order(width: int) -> NDArray[np.int64]:
    """Return where each byte of the codes would be if the columns followed each other."""
    by_column = np.arange(_COLUMNS * width).reshape(_COLUMNS, width)
    pieces = np.split(by_column, [*range(4, width + 1, 4), width - width % 2], axis=1)
    return np.concatenate([piece.ravel() for piece in pieces])


def _packed(codes: NDArray[np.int64], width: int) -> Bytes:
    columns = codes.reshape(-1, _ROWS, _COLUMNS).swapaxes(1, 2)
    bits = (columns[..., None] >> np.arange(width) & 1).reshape(-1, BLOCK * width)
    return np.packbits(bits, axis=1, bitorder="little")[:, _byte_order(width)]


def _unpacked(packed: Bytes, width: int) -> NDArray[np.int64]:
    bits = np.unpackbits(packed[:, _byte_order(width).argsort()], axis=1, bitorder="little")
    columns: NDArray[np.int64] = bits.reshape(-1, _COLUMNS, _ROWS, width) @ 2 ** np.arange(width)
    return columns.swapaxes(1, 2).reshape(-1, BLOCK)
