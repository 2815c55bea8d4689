"""The scales by which a sender of Top-k divides the blocks of a range, before it selects.

This is the reference of ``csrc/kernels/topk/topk_scales.hpp``. If curvature grows with
a gradient's variance, the best threshold is constant for SGD, and grows with the root of the RMS
for Adam. The root costs SGD nothing, and a cap serves arrays in other units.

A block's running RMS includes the present gradient, so an array may wake at any time. That of the
whole range does not, so one pass over the gradient suffices.
"""

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from paropt_hpc.errors import MessageError
from paropt_hpc.kernels.arrays import Array

BLOCK = 512  # entries at most

_CAP = 3  # times a block's own RMS
_MAX_GROWTH = 256  # of a mean square in one step, so that a spike is soon forgotten
_SUDDEN_FALL = 16  # after which it halves in each step, or its threshold would stay far too high
_MIN_SHARE = 2.0**-80  # of the range's mean square, below which steps without a gradient don't go
_MIN_NARROW_SQUARES = 2.0**-100  # a smaller sum in float32 has lost terms
_MAX_SQUARE = 2.0**900
_MAX_SCALED = 16  # over the density; larger values would spoil their group in the quantizer


class Blocks(NamedTuple):
    """The blocks of a range."""

    borders: Array  # int64, on the host, from 0 to the length of the range
    mean_squares: Array  # float64; 0 until a block has had a gradient
    dots: Array = None  # room for the `scaled_dot_products` of a step, with a row for each block


def borders_of(ranges: Iterable[slice], sizes: Iterable[int]) -> Array:
    """Return the borders of all blocks of a vector, which these ranges and arrays each cover."""
    grids = [np.r_[one.start : one.stop : BLOCK, one.stop] for one in ranges]
    return np.unique(np.concatenate([*grids, np.cumsum([0, *sizes])]).astype(np.int64))


@np.errstate(all="ignore")
def dot_products(borders: Array, gradient: Array, total: Array) -> Array:
    """Return the gradient's dot product with itself and with `total`, as two rows of blocks."""
    lengths = np.diff(borders)

    def sums(dtype: np.dtype[np.floating]) -> Array:
        rows = np.zeros((2, len(lengths), BLOCK), dtype)
        for row, other in zip(rows, (gradient, total), strict=True):
            row[np.arange(BLOCK) < lengths[:, None]] = np.multiply(gradient, other, dtype=dtype)
        return _sum(rows.reshape(-1, BLOCK // 32, 32)).astype(np.float64).reshape(2, -1)

    dots = sums(gradient.dtype)
    fit = (dots[0] >= _MIN_NARROW_SQUARES) & np.isfinite(dots[0] + dots[1])
    return dots if fit.all() else np.where(fit, dots, sums(np.dtype(np.float64)))


@np.errstate(all="ignore")
def scaled_dot_products(dots: Array, scales: Array) -> Array:
    """Return both dot products of each scaled block, and zeros where they are not finite."""
    factors = 1 / scales.astype(np.float64)
    scaled = dots * factors * factors
    count = (scaled[0] > 0) & np.isfinite(scaled[0] + scaled[1])
    return np.where(count, scaled, 0)


@np.errstate(all="ignore")
def update(blocks: Blocks, squares: Array, total: Array, weight: float, density: float) -> Array:
    """Update the mean squares, and return the scales for `total`, gradient plus residual.

    `squares` is the first row of `dot_products`.
    """
    old, lengths = blocks.mean_squares, np.diff(blocks.borders)
    overall = sum_blocks(old * lengths) / len(total)
    present = squares / lengths
    new = np.where(old > 0, old + weight * (present - old), present)
    new = np.where((present > 0) & (_SUDDEN_FALL * present < old), old / 2, new)
    new = np.where(present < _MAX_SQUARE, new, old)
    new = np.where(present == 0, np.maximum(new, np.minimum(old, _MIN_SHARE * overall)), new)
    old[:] = np.where(old > 0, np.minimum(new, _MAX_GROWTH * old), new)

    rms = np.sqrt(np.where(new > 0, new, overall))
    scales = np.minimum(np.sqrt(rms * np.sqrt(overall)), _CAP * rms) if overall else rms
    peaks = np.maximum.reduceat(np.where(np.isfinite(total), abs(total), 0), blocks.borders[:-1])
    scales = np.maximum(scales, peaks.astype(np.float64) * (density / _MAX_SCALED))
    limit = 2.0 ** (np.finfo(total.dtype).maxexp - 8)
    return _from_codes(_codes(scales.clip(1 / limit, limit).astype(total.dtype)), total.dtype)


def sum_blocks(terms: Array) -> Array:
    """Add a term of each block, in the order of the kernels."""
    return _sum(np.pad(terms, (0, -len(terms) % 256)).reshape(1, -1, 256))[0]


def _sum(rows: Array) -> Array:
    """Add as the threads of a GPU do: each lane of the last axis in order, then those by halves."""
    lanes = np.zeros_like(rows, shape=rows.shape[::2])
    for row in rows.swapaxes(0, 1):
        lanes += row
    while half := lanes.shape[1] // 2:
        lanes = lanes[:, :half] + lanes[:, half:]
    return lanes[:, 0]


def encoded_bytes(count: int) -> int:
    """Return the bytes of so many scales: a checksum, and the upper 16 bits of each, padded."""
    return 8 + (count + 3) // 4 * 8


def encode(scales: Array) -> Array:
    """Return the bytes with which a message begins."""
    codes = np.pad(_codes(scales), (0, -len(scales) % 4))
    return np.concatenate([_checksum(codes), codes.view(np.uint8)])


def decode(data: Array, count: int, dtype: np.dtype[np.floating]) -> Array:
    """Return the scales in these bytes, or raise MessageError."""
    if len(data) == encoded_bytes(count):
        codes = data[8:].copy().view(np.uint16)
        if (_checksum(codes) == data[:8]).all():
            return _from_codes(codes[:count], dtype)
    raise MessageError(f"message must begin with {count} scales and their checksum")


def _checksum(codes: Array) -> Array:
    return (codes * np.arange(1, len(codes) + 1, dtype=np.uint64)).sum(keepdims=True).view(np.uint8)


def _codes(scales: Array) -> Array:
    return (scales.view(f"u{scales.itemsize}") >> 8 * scales.itemsize - 16).astype(np.uint16)


def _from_codes(codes: Array, dtype: np.dtype[np.floating]) -> Array:
    return (codes.astype(f"u{dtype.itemsize}") << 8 * dtype.itemsize - 16).view(dtype)
