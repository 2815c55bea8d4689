"""The reference implementation of `paropt_hpc.kernels.delta`, whose results are binding.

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
# In a block with floors, a sum that is not positive stands for a fraction of a step: the first if
# it is at most one step below zero, and so on. A block that restarts has only the last.
FLOORS = [4.0**-depth for depth in range(1, 7)]
_MAX_CODE_WITH_FLOORS = ZERO_LEVEL - 2
# So that a spike does not echo, a block drops an error that reaches this share of its new peak, and
# keeps none if its peak is this many times its reference vector's. Dropping more would spoil a
# tomography.
STALE_ABOVE = 0.625
SPIKE_ABOVE = 8.0
_EXPONENT = 0x7F80  # of a bfloat16


class Senders(NamedTuple):
    """The messages of some senders for the same rows, and the references that they change."""

    messages: Any  # one after the other
    others: Any  # the reference vectors of all senders but one, likewise
    own: Any  # the reference vector of that one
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
    wide = halves.astype(f"u{size}")
    wide <<= 4 * size  # in place, since a resumed job widens the errors of a whole shard
    return wide.view(f"f{size}")


def narrow(x: _Array) -> _Array:
    """Round floats to their upper halves; ties go away from zero."""
    shift = 4 * x.itemsize
    rounded: _Array = (x.view(f"u{x.itemsize}") + (1 << shift - 1)) >> shift
    return rounded.astype(half_of(x.dtype))


@np.errstate(all="ignore")
def delta_encode(
    source: _Array,
    copy: _Array,
    error: _Array,
    square: Halves,
    out: Bytes,
    new_error: _Array,
    *,
    keeps_errors: bool = False,
) -> None:
    """Write the message that leads from the reference to source plus error, and what it misses."""
    given = np.zeros_like(copy)
    given[: source.size] = source
    given, old, errors = (one.reshape(-1, BLOCK) for one in (given, copy, error))
    if keeps_errors:
        was_rounded = (given == 0) & (old == 0) & (given != 0).any(axis=1, keepdims=True)
        given = np.where(was_rounded, widen(errors), given)
        errors = np.where(was_rounded, 0, errors)
    is_zero = given == 0
    is_stale = (_peak(widen(errors)) > _peak(given) * STALE_ABOVE) & (not keeps_errors)
    is_spike = (_peak(old) > 0) & (_peak(given) > _peak(old) * SPIKE_ABOVE) & (not keeps_errors)
    whole = np.where(is_zero, 0, given + np.where(is_stale, 0, widen(errors)))
    overflows = ~(_peak(whole) < largest_peak(copy.dtype))
    change = np.where(is_zero, 0, whole - old)
    restarts = _restarts(whole, change)
    sizes = _relative_sizes(square)
    sent = np.where(overflows, 0, np.where(restarts, whole, change))
    is_signed = (given < 0).any(axis=1, keepdims=True)
    codes, scales = _quantized(sent, sizes, lifts=restarts & is_signed)
    base = np.where(restarts, 0, old)
    is_off = _is_off(given, base, codes, sizes * widen(scales))
    has_floors = is_off.any(axis=1, keepdims=True) & ~is_signed & ~overflows
    at = has_floors.ravel()
    codes[at], scales[at] = _quantized_for_floors(sent[at], sizes[at], restarts[at])
    steps = sizes * widen(scales)
    is_off = has_floors & ~restarts & _is_off(given, base, codes, steps)
    codes[is_off] = _floor_codes(given[is_off], base[is_off], steps[is_off])
    # An entry at a floor keeps no error, which could be as large as itself.
    missed = narrow(np.where(is_zero | is_spike | is_off, 0, whole - (base + codes * steps)))
    rests = restarts & (scales == 0)
    new_error[:] = np.where(overflows | rests, errors, missed).ravel()
    levels = np.where(is_zero & ~overflows, 0, codes + ZERO_LEVEL).astype(np.uint32)
    signed = np.where(restarts, narrow(-widen(scales)), scales)
    heads = np.where(overflows, narrow(np.full(1, np.nan, copy.dtype)), signed)
    planes = few_bits.packed(levels.reshape(-1, ROW), BITS)
    out[:] = np.hstack([heads.reshape(-1, ROW // BLOCK).view(np.uint8), *planes]).ravel()


def delta_combine(
    senders: Senders,
    copy: _Array,
    error: _Array,
    square: Halves,
    out: Bytes,
    new_error: _Array,
    *,
    keeps_errors: bool = False,
) -> None:
    """Encode the mean of the senders' changed reference vectors."""
    mean = _mean(senders, square)
    delta_encode(mean, copy, error, square, out, new_error, keeps_errors=keeps_errors)


@np.errstate(all="ignore")
def delta_decode(
    senders: Senders, square: Halves, rate: float, surge: float, new_square: Halves, target: _Array
) -> None:
    """Write the mean of the senders' changed references, and the running square with it."""
    mean = _mean(senders, square)
    target[:] = mean[: target.size]
    scaled = mean.astype(np.float32).reshape(-1, ROW) / few_bits.sizes_of(square)[0]
    new_square[:] = few_bits.moved_squares(scaled, square, rate, surge)


@np.errstate(all="ignore")
def delta_apply(message: Bytes, square: Halves, copy: _Array) -> None:
    """Change the reference vector, except in the blocks that were zero or not finite."""
    moved, scales = _changed(message, square, copy)
    rests = np.signbit(scales) & (scales == 0)
    copy[:] = np.where(np.isfinite(scales) & ~rests, moved, copy.reshape(-1, BLOCK)).ravel()


@np.errstate(all="ignore")
def delta_energies(samples: _Array, arrays: _Array, count: int, extra: float) -> _Array:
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
    return (bits >> dropped << dropped).view(x.dtype)


def _restarts(whole: _Array, change: _Array) -> _Array:
    """Return which blocks have no more energy than their change."""
    largest = largest_peak(whole.dtype)
    to_grid = GRID / np.maximum(np.maximum(_peak(whole), _peak(change)), 1 / largest)
    energies = [(np.trunc(x * to_grid) ** 2).sum(axis=1, keepdims=True) for x in (whole, change)]
    return ~(_peak(change) < largest) | (energies[0] <= energies[1])


def _relative_sizes(square: Halves) -> Floats:
    """Return the sizes, times the power of two that brings a row's largest between 1 and 2."""
    roots = few_bits.sizes_of(square)[0].view(np.int32) >> 16
    shift = (roots.max(axis=1, keepdims=True) & _EXPONENT) - ONE
    sizes: Floats = ((roots - shift) << 16).view(np.float32)
    return sizes.reshape(-1, BLOCK)


def _quantized(
    values: _Array, sizes: Floats, lifts: _Array | bool, unused_codes: _Array | int = 0
) -> tuple[Floats, _Array]:
    """Return codes and scales as `few_bits` does, for any range of values.

    Small entries are lifted only where a block restarts, since noise may never deliver their error.
    It must have a negative entry too, or later steps could not take back the excess.
    """
    peak = _peak(values)
    is_usable = peak >= 1 / largest_peak(values.dtype)
    x = np.where(is_usable, values * (1 / peak), 0).astype(np.float32) / sizes
    top = np.where(is_usable, _peak(x), 1)
    to_grid = np.float32(GRID) / top
    grid = np.rint(x * to_grid)
    exact = x * (np.asarray(few_bits.reach(BITS) - unused_codes, np.float32) / top)
    # No -0.
    codes = np.rint(np.where(lifts, few_bits.rounded_stochastically(exact), exact)) + np.float32(0)
    factor = (grid * grid).sum(axis=1, keepdims=True) / (grid * codes).sum(1, keepdims=True)
    return codes, narrow(np.where(is_usable, factor / to_grid * peak, 0))


def _is_off(given: _Array, base: _Array, codes: Floats, steps: _Array) -> _Array:
    """Return the positive entries that their codes miss by a factor of two, near or below zero."""
    moved = base + codes * steps
    is_small = (2 * given <= steps) | (4 * moved <= steps)
    return (given > 0) & is_small & ((moved > 2 * given) | (given > 2 * moved))


def _floor_codes(given: _Array, base: _Array, steps: _Array) -> _Array:
    """Return the codes of the floors that are nearest to these entries, by their ratio."""
    depths = sum(2 * given < steps * floor for floor in FLOORS[:-1])
    codes: _Array = -1 - np.trunc((base / steps).clip(-ZERO_LEVEL, ZERO_LEVEL)) - depths
    return codes.clip(-_MAX_CODE_WITH_FLOORS, _MAX_CODE_WITH_FLOORS)


def _quantized_for_floors(values: _Array, sizes: Floats, restarts: _Array) -> tuple[Floats, _Array]:
    """Return codes and scales for which `_has_floors` holds."""
    codes, scales = _quantized(values, sizes, lifts=False, unused_codes=np.where(restarts, 0, 1))
    least = narrow(np.full(1, 1 / largest_peak(values.dtype), values.dtype))
    return np.where(restarts, np.maximum(codes, 0), codes), np.where(scales == 0, least, scales)


def _has_floors(codes: Floats, scales: _Array) -> _Array:
    """Return the blocks that restart without a negative code, or change without the outermost.

    Any other change has such a code at its peak, so the mark costs signed blocks nothing.
    """
    is_negative = (codes < 0) & (codes > -ZERO_LEVEL)
    rules_out = np.where(np.signbit(scales), is_negative, abs(codes) == ZERO_LEVEL - 1)
    return (scales != 0) & ~rules_out.any(axis=1, keepdims=True)


def _floors(moved: _Array, steps: _Array, restarts: _Array) -> _Array:
    """Return what these sums stand for if they are not positive."""
    depths = sum(moved < -depth * steps for depth in range(1, len(FLOORS)))
    return steps * np.array(FLOORS, steps.dtype)[np.where(restarts, -1, depths)]


def _changed(message: Bytes, square: Halves, copy: _Array) -> tuple[_Array, _Array]:
    """Return what a message makes of a reference, and the signed scales of its blocks."""
    records = message.reshape(-1, record_bytes(copy.dtype))
    heads, packed = np.hsplit(records, [records.shape[1] - ROW * BITS // 8])
    scales = widen(heads.copy().view(half_of(copy.dtype))).reshape(-1, 1)
    levels = few_bits.unpacked(packed, BITS).reshape(-1, BLOCK)
    codes = levels.astype(np.float32) - ZERO_LEVEL
    restarts = np.signbit(scales)
    sizes = _relative_sizes(square)
    moved = np.where(restarts, 0, copy.reshape(-1, BLOCK)) + codes * sizes * abs(scales)
    is_low = _has_floors(codes, scales) & (moved <= 0)
    moved = np.where(is_low, _floors(moved, sizes * abs(scales), restarts), moved)
    return np.where(levels == 0, 0, moved), scales


@np.errstate(all="ignore")
def _mean(senders: Senders, square: Halves) -> _Array:
    """Return the mean of the changed reference vectors, added in the order of the messages."""
    messages, others, own, position = senders
    copies = list(others.reshape(-1, own.size))
    copies.insert(position, own)
    pairs = zip(np.split(messages, len(copies)), copies, strict=True)
    changed = (_changed(message, square, copy) for message, copy in pairs)
    terms = (np.where(np.isfinite(scales), x, np.nan) for x, scales in changed)
    total = functools.reduce(np.add, terms)
    mean = total * (1 / own.dtype.type(len(copies)))
    return np.where(np.isnan(mean), np.nan, mean).ravel()
