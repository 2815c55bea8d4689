"""The reference implementation of `paropt_hpc.kernels._changes`, whose results are binding.

All sums over a block are of whole numbers below 2**24, so they are exact in any order. Arrays have
one block of `BLOCK` entries in each line.
"""

import functools
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels.reference import few_bits
from paropt_hpc.kernels.reference.few_bits import GRID, ONE, ROW, Bytes, Floats, Halves

_Array = NDArray[Any]

BITS = 4
BLOCK = few_bits.block_of(BITS)
ZERO_LEVEL = 2 ** (BITS - 1)  # of the code 0; the level 0 is the spare code
FLOOR = np.float32(2**-12)  # for the code 0, in a block that restarts without a negative code
# So that a spike does not echo, a block drops an error that reaches this share of its new peak, and
# keeps none if its peak is this many times its copy's. Dropping more would spoil a tomography.
STALE_ABOVE = 0.625
SPIKE_ABOVE = 8.0
_EXPONENT = 0x7F80  # of a bfloat16


class Senders(NamedTuple):
    """The messages of one or more senders for the same rows, and the copies that they change."""

    messages: Any  # one after the other
    others: Any  # the copies of all senders but one, likewise
    own: Any  # the copy of that one
    position: int  # of its message


def half_of(dtype: Any) -> np.dtype[Any]:
    """Return the integers that hold the upper half of a float: an error or a scale."""
    return np.dtype(f"<u{np.dtype(dtype).itemsize // 2}")


def record_bytes(dtype: Any) -> int:
    """Return the bytes of the record of a row."""
    return ROW // BLOCK * half_of(dtype).itemsize + ROW * BITS // 8


def largest_peak(dtype: Any) -> Any:
    """Return the magnitude at which a block overflows. Its inverse is the least resolved."""
    return np.dtype(dtype).type(2.0 ** (np.finfo(dtype).maxexp - 8))


def widen(halves: _Array) -> _Array:
    """Return the floats with these upper halves."""
    size = 2 * halves.itemsize
    return (halves.astype(f"u{size}") << 4 * size).view(f"f{size}")


def narrow(x: _Array) -> _Array:
    """Round floats to their upper halves; ties go away from zero."""
    shift = 4 * x.itemsize
    rounded: _Array = (x.view(f"u{x.itemsize}") + (1 << shift - 1)) >> shift
    return rounded.astype(half_of(x.dtype))


@np.errstate(all="ignore")
def changes_encode(
    source: _Array, copy: _Array, error: _Array, square: Halves, out: Bytes, new_error: _Array
) -> None:
    """Write the message that leads from the copy to source plus error, and what it misses."""
    given = np.zeros_like(copy)
    given[: source.size] = source
    given, old, errors = (one.reshape(-1, BLOCK) for one in (given, copy, error))
    is_zero = given == 0
    is_stale = _peak(widen(errors)) > _peak(given) * STALE_ABOVE
    is_spike = (_peak(old) > 0) & (_peak(given) > _peak(old) * SPIKE_ABOVE)
    whole = np.where(is_zero, 0, given + np.where(is_stale, 0, widen(errors)))
    overflows = ~(_peak(whole) < largest_peak(copy.dtype))
    change = np.where(is_zero, 0, whole - old)
    restarts = _restarts(whole, change)
    sizes = _relative_sizes(square)
    sent = np.where(overflows, 0, np.where(restarts, whole, change))
    codes, scales = _quantized(sent, sizes, restarts)
    base = np.where(restarts, 0, old)
    is_positive = (given > 0) & ~(given < 0).any(axis=1, keepdims=True) & ~overflows
    _keep_positive(is_positive, restarts, base, sizes, codes, scales, whole)
    moved = base + codes * sizes * widen(scales)
    missed = narrow(np.where(is_zero | is_spike, 0, whole - moved))
    rests = restarts & (scales == 0)
    new_error[:] = np.where(overflows | rests, errors, missed).ravel()
    levels = np.where(is_zero & ~overflows, 0, codes + ZERO_LEVEL).astype(np.uint32)
    signed = np.where(restarts, narrow(-widen(scales)), scales)
    heads = np.where(overflows, narrow(np.full(1, np.nan, copy.dtype)), signed)
    planes = few_bits.packed(levels.reshape(-1, ROW), BITS)
    out[:] = np.hstack([heads.reshape(-1, ROW // BLOCK).view(np.uint8), *planes]).ravel()


def changes_combine(
    senders: Senders, copy: _Array, error: _Array, square: Halves, out: Bytes, new_error: _Array
) -> None:
    """Encode the mean of the senders' changed copies."""
    changes_encode(_mean(senders, square), copy, error, square, out, new_error)


@np.errstate(all="ignore")
def changes_decode(
    senders: Senders, square: Halves, rate: float, surge: float, new_square: Halves, target: _Array
) -> None:
    """Write the mean of the senders' changed copies, and the running square with it."""
    mean = _mean(senders, square)
    target[:] = mean[: target.size]
    scaled = mean.astype(np.float32).reshape(-1, ROW) / few_bits.sizes_of(square)[0]
    new_square[:] = few_bits.moved_squares(scaled, square, rate, surge)


@np.errstate(all="ignore")
def changes_apply(message: Bytes, square: Halves, copy: _Array) -> None:
    """Change the copy, except in the blocks that were zero or not finite."""
    moved, scales = _changed(message, square, copy)
    rests = np.signbit(scales) & (scales == 0)
    copy[:] = np.where(np.isfinite(scales) & ~rests, moved, copy.reshape(-1, BLOCK)).ravel()


@np.errstate(all="ignore")
def changes_energies(samples: _Array, arrays: _Array, count: int, extra: float) -> _Array:
    """Return the energies of each array's changes, those of its values, and the extra number."""
    changes = functools.reduce(np.add, np.diff(samples, axis=0) ** 2)
    squares = samples * samples
    values = functools.reduce(np.add, squares[1:] + squares[:-1]) / 2
    masked = (np.where(np.isfinite(values), one, 0) for one in (changes, values))
    return np.concatenate([*(np.bincount(arrays, one, count) for one in masked), [extra]])


def _peak(x: _Array) -> _Array:
    """Return the largest magnitude of each block, with only the upper 32 bits of a float64."""
    bits = abs(x).view(f"u{x.itemsize}").max(axis=1, keepdims=True)
    dropped = 8 * x.itemsize - 32
    peak: _Array = (bits >> dropped << dropped).view(x.dtype)
    return peak


def _restarts(whole: _Array, change: _Array) -> _Array:
    """Return which blocks have no more energy than their change."""
    largest = largest_peak(whole.dtype)
    to_grid = GRID / np.maximum(np.maximum(_peak(whole), _peak(change)), 1 / largest)
    energies = [(np.trunc(x * to_grid) ** 2).sum(axis=1, keepdims=True) for x in (whole, change)]
    found: _Array = ~(_peak(change) < largest) | (energies[0] <= energies[1])
    return found


def _relative_sizes(square: Halves) -> Floats:
    """Return the sizes, times the power of two that brings a row's largest between 1 and 2."""
    roots = few_bits.sizes_of(square)[0].view(np.int32) >> 16
    shift = (roots.max(axis=1, keepdims=True) & _EXPONENT) - ONE
    sizes: Floats = ((roots - shift) << 16).view(np.float32)
    return sizes.reshape(-1, BLOCK)


def _quantized(values: _Array, sizes: Floats, lifts: _Array) -> tuple[Floats, _Array]:
    """Return codes and scales as `few_bits` does, for any range of values.

    Small entries are lifted only where a block restarts, since noise may never deliver their error.
    """
    peak = _peak(values)
    is_usable = peak >= 1 / largest_peak(values.dtype)
    x = np.where(is_usable, values * (1 / peak), 0).astype(np.float32) / sizes
    top = np.where(is_usable, _peak(x), 1)
    to_grid = np.float32(GRID) / top
    grid = np.rint(x * to_grid)
    exact = x * (np.float32(few_bits.reach(BITS)) / top)
    codes = np.rint(np.where(lifts, few_bits.lifted(exact), exact)) + np.float32(0)  # no -0
    factor = (grid * grid).sum(axis=1, keepdims=True) / (grid * codes).sum(1, keepdims=True)
    return codes, narrow(np.where(is_usable, factor / to_grid * peak, 0))


def _keep_positive(
    is_positive: _Array,
    restarts: _Array,
    base: _Array,
    sizes: Floats,
    codes: Floats,
    scales: _Array,
    whole: _Array,
) -> None:
    """Raise the codes of these entries until their copies are positive; the last three change.

    A raised entry keeps no error, which could only grow. A block that runs out of codes doubles
    its scale. Where it restarts, the code 0 is enough, unless `FLOOR` could underflow.
    """
    smallest = 1 / largest_peak(base.dtype)

    def too_low() -> _Array:
        return np.where(restarts & (widen(scales) > smallest * 2**20), -smallest / 64, 0)

    while (is_low := is_positive & (base + codes * sizes * widen(scales) <= too_low())).any():
        codes += is_low
        whole[is_low] = (base + codes * sizes * widen(scales))[is_low]
        is_full = (codes == ZERO_LEVEL).any(axis=1)
        codes[is_full] = np.rint(codes[is_full] / 2) + np.float32(0)  # no -0
        doubled = np.maximum(2 * widen(scales[is_full]), smallest)
        scales[is_full] = narrow(doubled)


def _changed(message: Bytes, square: Halves, copy: _Array) -> tuple[_Array, _Array]:
    """Return what a message makes of a copy, and the signed scales of its blocks."""
    records = message.reshape(-1, record_bytes(copy.dtype))
    heads, codes = np.hsplit(records, [records.shape[1] - ROW * BITS // 8])
    scales = widen(heads.copy().view(half_of(copy.dtype))).reshape(-1, 1)
    levels = few_bits.unpacked(codes, BITS).reshape(-1, BLOCK)
    has_negative = ((levels > 0) & (levels < ZERO_LEVEL)).any(axis=1, keepdims=True)
    is_floor = np.signbit(scales) & ~has_negative & (levels == ZERO_LEVEL)
    steps = np.where(is_floor, FLOOR, levels.astype(np.float32) - ZERO_LEVEL) * _relative_sizes(
        square
    )
    moved = np.where(np.signbit(scales), 0, copy.reshape(-1, BLOCK)) + steps * abs(scales)
    return np.where(levels == 0, 0, moved), scales


@np.errstate(all="ignore")
def _mean(senders: Senders, square: Halves) -> _Array:
    """Return the mean of the changed copies, added in the order of the messages."""
    messages, others, own, position = senders
    copies = list(others.reshape(-1, own.size))
    copies.insert(position, own)
    pairs = zip(np.split(messages, len(copies)), copies, strict=True)
    changed = (_changed(message, square, copy) for message, copy in pairs)
    terms = (np.where(np.isfinite(scales), x, np.nan) for x, scales in changed)
    total = functools.reduce(np.add, terms)
    mean = total * (1 / own.dtype.type(len(copies)))
    return np.where(np.isnan(mean), np.nan, mean).ravel()
