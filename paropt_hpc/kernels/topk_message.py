"""Top-k with quantized values: from a gradient to a message, and back, on the host.

This is the reference of ``csrc/kernels/topk/topk_message.hpp``. Quantized values decode
to float32. So a message of float64 begins with 8 more bytes: the power of two that is their unit.
A message with scales begins with those instead, which are a unit for each block.
"""

import math
from typing import NamedTuple

import numpy as np

from paropt_hpc.errors import MessageError
from paropt_hpc.kernels import message, quantize, reduce, topk, topk_scales
from paropt_hpc.kernels.arrays import Array

VALUE_TYPES = {
    2: quantize.ValueType.TWO_BIT,
    4: quantize.ValueType.QSGD4,
    8: quantize.ValueType.INT8,
}
# Of messages with scales: both `scaled_dot_products`, the selected entries, and the bytes.
TOTALS = 4

_UNIT_BYTES = 8


class Rule(NamedTuple):
    """Which entries a message has, and how they are rounded."""

    density: float
    overshoot: float  # the factor on the selected entries
    values: quantize.ValueType
    seed: int
    push: float = 0.0  # with scales, the share of the threshold that is added to the magnitudes
    weight: float = 0.0  # with scales, that of the present gradient in the mean squares

    def count(self, n: int) -> int:
        """Return how many of n entries are selected."""
        return min(n, math.ceil(self.density * n))


@np.errstate(all="ignore")
def encode(gradient: Array, residual: Array, rule: Rule, hint: topk.Hint) -> tuple[Array, int]:
    """Return the message of the largest entries of the sum, and how many were not finite.

    The residual keeps the sum less the decoded values, and 0 where that is not finite.
    """
    n, real, is_wide = len(residual), residual.dtype.type, residual.dtype == np.float64
    indices, values, nonfinite = topk.select(gradient, rule.count(n), residual, hint=hint)
    indices, values = without_zeros(indices, values)
    unit = _unit_of(values) if is_wide else 1.0
    sent = (values * real(rule.overshoot / unit) + 0).astype(np.float32)  # the sum clears -0.0
    codes = quantize.encode(sent, rule.values, lost := np.zeros_like(sent), seed=rule.seed)
    values -= sent.astype(real) * real(unit)
    values += lost.astype(real) * real(unit)
    residual[indices] = np.where(np.isfinite(values), values, 0)
    if nonfinite:
        residual[~np.isfinite(residual)] = 0
    encoded = message.encode(indices, codes, n)
    if is_wide:
        encoded = np.concatenate([np.array([unit]).view(np.uint8), encoded])
    return encoded, nonfinite


@np.errstate(all="ignore")
def encode_scaled(
    gradient: Array, residual: Array, rule: Rule, blocks: topk_scales.Blocks, totals: Array = None
) -> tuple[Array, int]:
    """As `encode`, for the sum divided by the scales of its blocks.

    The message's `TOTALS` are added to `totals`.
    """
    total, real = residual + gradient, residual.dtype.type
    dots = topk_scales.dot_products(blocks.borders, gradient, total)
    scales = topk_scales.update(blocks, dots[0], total, rule.weight, rule.density)
    units = scales.repeat(np.diff(blocks.borders))
    indices, values, nonfinite = topk.select(total * (1 / units), rule.count(len(total)))
    threshold = np.fmin.reduce(abs(values), initial=np.inf)
    push = real(rule.push) * threshold if threshold < np.inf else real(0)
    indices, values = without_zeros(indices, values)
    sent = (values + np.copysign(push, values)).astype(np.float32)
    codes = quantize.encode(sent, rule.values, lost := np.zeros_like(sent), seed=rule.seed)
    total[indices] = (total[indices] - units[indices] * sent) + units[indices] * lost
    residual[:] = np.where(np.isfinite(total), total, 0)
    codec = "bitmap" if prefers_bitmap(len(total), len(indices), rule.values) else "auto"
    encoded = message.encode(indices, codes, len(total), codec=codec)
    encoded = np.concatenate([topk_scales.encode(scales), encoded])
    dots = topk_scales.scaled_dot_products(dots, scales)
    if blocks.dots is not None:
        blocks.dots[:] = dots.T
    if totals is not None:
        totals += [*map(topk_scales.sum_blocks, dots), len(indices), len(encoded)]
    return encoded, nonfinite


def prefers_bitmap(n: int, k: int, values: quantize.ValueType) -> bool:
    """Return whether a message with scales has a bitmap, which is faster than Rice codes.

    It does if that makes it at most a tenth longer, for k entries at random places.
    """
    if not 0 < k < n:
        return False
    density = k / n
    rice = 1.0  # this and `rest` are in bits per entry of the range
    longer = 1 - density  # the chance that a gap has a quotient
    for low_bits in range(1, 5):
        longer *= longer
        rice = min(rice, density * (low_bits + 1 / (1 - longer)))
    value_bits = 8 * quantize.encoded_bytes(values, topk_scales.BLOCK) / topk_scales.BLOCK
    rest = density * value_bits + 16 / topk_scales.BLOCK
    return 1 + rest <= 1.1 * (rice + rest)


def without_zeros(indices: Array, values: Array) -> tuple[Array, Array]:
    """Drop zeros: a quantizer would give them the magnitude of others, and Adam a full step."""
    places, values, _ = topk.threshold(values, float(np.finfo(values.dtype).smallest_subnormal))
    return indices[places], values


def decode_add(data: Array, dense: Array, scale: float = 1.0, borders: Array = None) -> None:
    """Add ``scale`` times the vector of a message to `dense`, or raise MessageError.

    A message with scales needs the `borders` of its blocks.
    """
    if borders is None and dense.dtype != np.float64:
        message.decode_add(data, dense, scale)
        return
    skipped = _UNIT_BYTES if borders is None else topk_scales.encoded_bytes(len(borders) - 1)
    indices, values, n = message.decode(data[skipped:])
    if n != len(dense):
        raise MessageError(f"message must be for {len(dense)} entries, got one for {n}")
    if borders is None:
        (unit,) = data[:skipped].copy().view(np.float64)
    else:
        scales = topk_scales.decode(data[:skipped], len(borders) - 1, dense.dtype)
        unit = scales.repeat(np.diff(borders))[indices]
    with np.errstate(all="ignore"):
        reduce.scatter_add(dense, indices, values.astype(dense.dtype) * unit, scale)


def _unit_of(values: Array) -> float:
    finite = values[np.isfinite(values)]
    return unit_for(float(abs(finite).max()) if len(finite) else 0)


def unit_for(largest: float) -> float:
    """Return the power of two that brings values up to this magnitude into the range of float32."""
    return math.ldexp(1, min(max(math.frexp(largest)[1], -1000), 1000))
