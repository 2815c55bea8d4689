"""The reference implementation of `paropt_hpc.kernels.few_bits`, whose results are binding.

All sums over a block are of whole numbers below 2**24, so float32 gives them exactly in any order.
Arrays have one row of `ROW` entries in each line.
"""

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]
Halves = NDArray[np.uint16]  # the bits of bfloat16 numbers
Bytes = NDArray[np.uint8]

ROW = 256
BITS = (2, 3, 4, 8)
SMALLEST_PEAK, LARGEST_PEAK = 2.0**-100, 2.0**120  # a block below is zero, one above overflows
GRID = 255.0  # the scale of a block is estimated from entries that are rounded to this many steps
# A block leaves a residual only if its scale is in this range: above, it is an outlier, and below,
# the residual would only fade into subnormal numbers.
MIN_FED_BACK, MAX_FED_BACK = 2.0**-20, 16.0
MAX_DEVIATION = 32.0  # in sizes; a larger entry counts as this large in the running square
# The mean deviation of a row is estimated from entries that are bounded, and rounded to a grid.
MAX_COUNTED, COUNT_GRID = 1024.0, 16.0
DRAW_FACTOR = 0x61C88647  # 2**32 over the square of the golden ratio: Knuth's multiplicative hash
PRIOR = 1 / 16  # the first running square of a row, over the square of its largest entry
LARGE_CODE = 4  # at two bits, beside 1
# The bits of bfloat16 numbers. Squares stay in [2**-120, 2**110], so that their update is finite,
# and none counts as less than 2**-10 of the largest in its row.
ONE, MIN_SQUARE, MAX_SQUARE, FLOOR_BELOW, NAN = 127 << 7, 7 << 7, 237 << 7, 10 << 7, 0x7FC0


def block_of(bits: int) -> int:
    """Return the number of entries that share a scale."""
    return 64 if bits == 2 else 128


def planes_of(bits: int) -> tuple[tuple[int, int], ...]:
    """Return, for each plane of a record, its bits of a code and the bits of its words."""
    return ((2, 32), (1, 16)) if bits == 3 else ((bits, 32),)


def record_bytes(bits: int) -> int:
    """Return the bytes of the record of a row."""
    return 2 * ROW // block_of(bits) + ROW * bits // 8


def stale_above(bits: int) -> float:
    """Return the share of a block's largest new entry above which its residual is dropped.

    Rounding a like block leaves about 0.45 of it at two bits, and a seventh at three.
    """
    return 1.0 if bits == 2 else 0.3


def reach(bits: int) -> float:
    """Return the code that the largest entry of a block has before it is rounded."""
    return 2 ** (bits - 1) - 0.5078125


@np.errstate(all="ignore")
def few_bits_encode(
    pieces: Sequence[NDArray[Any]], residual: Halves | None, square: Halves, bits: int, out: Bytes
) -> None:
    """Quantise gradient plus residual."""
    gradient = np.zeros(square.size, np.float32)
    gradient[: sum(map(len, pieces))] = np.concatenate(pieces)
    sizes, known = sizes_of(square)
    x = gradient.reshape(-1, ROW) / sizes
    if residual is not None:
        errors = _widen(residual).reshape(-1, ROW)
        with_errors = (gradient.reshape(-1, ROW) + errors) / sizes
        x = np.where(_is_stale(errors / sizes, x, bits), x, with_errors)
    _quantize(x, sizes, known, bits, residual, out)


@np.errstate(all="ignore")
def few_bits_combine(
    messages: Bytes, residual: Halves | None, square: Halves, bits: int, out: Bytes
) -> None:
    """Quantise the mean of the messages plus the residual."""
    sizes, known = sizes_of(square)
    x = _mean(messages, len(sizes), bits)
    if residual is not None:
        errors = _widen(residual).reshape(-1, ROW) / sizes
        x = np.where(_is_stale(errors, x, bits), x, x + errors)
    _quantize(x, sizes, known, bits, residual, out)


@np.errstate(all="ignore")
def few_bits_decode(
    messages: Bytes,
    square: Halves,
    bits: int,
    rate: float,
    pieces: Sequence[NDArray[Any]],
    surge: float = np.inf,
) -> None:
    """Write the mean of the messages, and move the running square towards its square."""
    sizes, _ = sizes_of(square)
    scaled = _mean(messages, len(sizes), bits)
    mean = scaled * sizes
    square[:] = moved_squares(scaled, square, rate, surge)
    gradient = np.where(np.isnan(mean), np.float32(np.nan), mean).ravel()
    if pieces[0].dtype == np.float16:  # an error of rounding must not look like an overflow
        gradient = gradient.clip(-65504, 65504)
    ends = np.cumsum([len(piece) for piece in pieces])
    for piece, entries in zip(pieces, np.split(gradient, ends), strict=False):
        piece[:] = entries


def moved_squares(scaled: Floats, square: Halves, rate: float, surge: float) -> Halves:
    """Return the running square after a mean, which is `scaled` to units of the sizes."""
    sizes, known = sizes_of(square)
    old = _widen(square).reshape(-1, ROW)
    mean, entry = scaled * sizes, np.minimum(_damped(abs(scaled), surge), MAX_DEVIATION) * sizes
    moved = np.where(np.isnan(mean), old, old + np.float32(rate) * (entry * entry - old))
    # One step says little of an entry's size, so a row starts with one square for all.
    peak = abs(mean).max(axis=1, keepdims=True)
    new = _narrow(np.where(known, moved, peak * peak * np.float32(PRIOR)))
    return np.where(known | (peak > 0), new.clip(MIN_SQUARE, MAX_SQUARE), 0).ravel()


def _damped(deviations: Floats, surge: float) -> Floats:
    """Return the deviations, with what a row has in the mean beyond `surge` spread evenly."""
    counted = np.where(np.isnan(deviations), 0, np.minimum(deviations, MAX_COUNTED))
    mean = np.rint(counted * COUNT_GRID).sum(axis=1, keepdims=True) / np.float32(COUNT_GRID * ROW)
    limit = np.float32(surge)
    return np.where(mean > limit, deviations * (limit / mean) + (mean - limit), deviations)


def _widen(halves: Halves) -> Floats:
    return (halves.astype(np.uint32) << 16).view(np.float32)


def _narrow(x: Floats) -> Halves:
    """Round to bfloat16; ties go away from zero."""
    return ((x.view(np.uint32) + 0x8000) >> 16).astype(np.uint16)


def sizes_of(square: Halves) -> tuple[Floats, NDArray[np.bool_]]:
    """Return about the roots of the squares, and which rows have any; the others get 1."""
    squares = square.reshape(-1, ROW).astype(np.int32)
    largest = squares.max(axis=1, keepdims=True, initial=0)
    floor = np.where(largest > 0, largest - FLOOR_BELOW, ONE)
    roots = (np.maximum(squares, floor) + ONE) >> 1  # halves the exponent; within 6 %
    return _widen(roots.astype(np.uint16)), largest > 0


def rounded_stochastically(x: Floats) -> Floats:
    """Raise each number below 1 to 1, with the probability of its magnitude; its bits decide."""
    hashes = abs(x).view(np.uint32) * np.uint32(DRAW_FACTOR) >> np.uint32(8)
    draws = hashes.astype(np.float32) * np.float32(2.0**-24)
    return np.where(draws < abs(x), np.copysign(np.maximum(abs(x), 1), x), x)


def _is_stale(errors: Floats, x: Floats, bits: int) -> NDArray[np.bool_]:
    """Return, for each entry, whether the errors of its block dwarf the new entries `x`."""
    old, new = (abs(one).reshape(-1, block_of(bits)).max(axis=1) for one in (errors, x))
    return (old > new * np.float32(stale_above(bits))).repeat(block_of(bits)).reshape(x.shape)


def _quantize(
    x: Floats,
    sizes: Floats,
    known: NDArray[np.bool_],
    bits: int,
    residual: Halves | None,
    out: Bytes,
) -> None:
    """Write the records of `x`, which is in units of `sizes`, and keep their error."""
    blocks = x.reshape(len(x), ROW // block_of(bits), block_of(bits))
    peak = abs(blocks).max(axis=2, keepdims=True)
    overflows = ~(peak < LARGEST_PEAK)
    usable = (peak >= SMALLEST_PEAK) & ~overflows
    blocks, peak = np.where(usable, blocks, 0), np.where(usable, peak, 1)
    to_grid = np.float32(GRID) / peak
    grid = np.rint(blocks * to_grid)
    energy = (grid * grid).sum(axis=2, keepdims=True)
    if bits == 2:  # -4, -1, 1 and 4, divided at the root mean square
        large = grid * grid * 64 > energy
        codes = np.copysign(np.where(large, LARGE_CODE, 1).astype(np.float32), blocks)
    else:
        exact: Any = blocks * (np.float32(reach(bits)) / peak)
        exact = rounded_stochastically(exact) if residual is None else exact
        codes = np.rint(exact) + np.float32(0)  # no -0
    # This scale makes the error orthogonal to the block, so that nothing of it arrives late.
    scales = _narrow(np.where(usable, energy / (grid * codes).sum(2, keepdims=True) / to_grid, 0))
    errors = (blocks - codes * _widen(scales)) * sizes.reshape(blocks.shape)
    kept = known[:, :, None] & (_widen(scales) >= MIN_FED_BACK) & (_widen(scales) <= MAX_FED_BACK)
    if residual is not None:
        residual[:] = _narrow(np.where(kept, errors, 0)).ravel()
    levels = 2 * (codes < 0) + (abs(codes) > 1) if bits == 2 else codes + 2 ** (bits - 1)
    fields = [np.where(overflows, np.uint16(NAN), scales)[:, :, 0].view(np.uint8)]
    fields += packed(levels.reshape(-1, ROW).astype(np.uint32), bits)
    out[:] = np.hstack(fields).ravel()


def packed(levels: NDArray[np.uint32], bits: int) -> list[Bytes]:
    """Return the planes; word j of n has the entries j, j + n, and so on, lowest bits first."""
    planes = []
    for width, word in planes_of(bits):
        shifts = np.arange(0, word, width, dtype=np.uint32)[:, None]
        fields = levels.reshape(-1, len(shifts), ROW // len(shifts)) & (2**width - 1)
        planes.append((fields << shifts).sum(axis=1).astype(f"<u{word // 8}").view(np.uint8))
        levels = levels >> np.uint32(width)
    return planes


def unpacked(planes: Bytes, bits: int) -> NDArray[np.uint32]:
    """Return the levels of each row, from its planes."""
    levels, at, low = np.zeros((len(planes), ROW), np.uint32), 0, 0
    for width, word in planes_of(bits):
        words = planes[:, at : at + ROW * width // 8].copy().view(f"<u{word // 8}")
        shifts = np.arange(0, word, width, dtype=np.uint32)[:, None]
        levels |= (words[:, None] >> shifts & (2**width - 1)).reshape(-1, ROW) << low
        at, low = at + ROW * width // 8, low + width
    return levels


def _mean(messages: Bytes, rows: int, bits: int) -> Floats:
    """Return the mean of the messages in units of the sizes, added in their order."""
    each = np.split(messages, messages.size // (rows * record_bytes(bits)))
    share = np.float32(1) / np.float32(len(each))
    return functools.reduce(np.add, (_values(one.reshape(rows, -1), bits, share) for one in each))


def _values(records: Bytes, bits: int, share: np.float32) -> Floats:
    at = 2 * ROW // block_of(bits)
    scales = _widen(records[:, :at].copy().view("<u2")) * share
    levels = unpacked(records[:, at:], bits)
    two_bits = np.array([1, LARGE_CODE, -1, -LARGE_CODE], np.float32)
    codes = two_bits[levels] if bits == 2 else levels.astype(np.float32) - 2 ** (bits - 1)
    return codes * scales.repeat(block_of(bits), axis=1)
