"""Measures how to scale features, on the training part alone."""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.runs.memory_check import check_memory
from paropt_hpc.train.data.rows import Rows, SparseMatrix

UNSCALED = (0, 1)
_MAX_OFFSET = 32  # times the range of a column; it costs float32 five of its 24 bits
_MAX_SIZE = 1e18  # and its inverse: float32 holds the square of such a number


class Moments(NamedTuple):
    """Of each column: how many numbers it has, their mean and their summed squared deviations."""

    known: Any
    mean: Any
    squares: Any

    @classmethod
    def of(cls, block: NDArray[Any]) -> "Moments":
        """Return the moments of some rows, without their NaNs."""
        values = block.astype(np.float64)
        known, total, gaps = np.full(block.shape[1], len(block)), values.sum(axis=0), None
        if np.isnan(total).any():
            gaps = np.isnan(block)
            values[gaps] = 0
            known, total = known - gaps.sum(axis=0), values.sum(axis=0)
        mean = total / np.maximum(known, 1)
        values -= mean
        if gaps is not None:
            values[gaps] = 0
        return cls(known, mean, np.square(values, out=values).sum(axis=0))

    def merged(self, other: "Moments") -> "Moments":
        """Return the moments of both, by Chan, Golub and LeVeque (1983), equation 2.1."""
        total, step = np.maximum(self.known + other.known, 1), other.mean - self.mean
        squares = self.squares + other.squares + step**2 * (self.known * other.known / total)
        return Moments(self.known + other.known, self.mean + step * (other.known / total), squares)

    @property
    def deviation(self) -> Any:
        """The standard deviation; 0 if it is only the rounding of the mean."""
        deviation = np.sqrt(self.squares / np.maximum(self.known, 1))
        return np.where(deviation > 1e-12 * np.abs(self.mean), deviation, 0)


def fits_float32(low: Any, high: Any, origin: Any, scale: Any, *, shift: bool) -> NDArray[np.bool_]:
    """Return for which columns ``(x - origin) * scale`` keeps the digits of `low` to `high`.

    Without `shift` the columns will not be centred, so only their size matters.
    """
    with np.errstate(invalid="ignore", over="ignore"):
        reach, width = np.maximum(np.abs(low - origin), np.abs(high - origin)), high - low
        varies = width > 1e-14 * np.abs(high)  # by more than the rounding of float64
        blurred = shift & varies & (reach > _MAX_OFFSET * width)
        extreme = (reach > 0) & ((reach * scale > _MAX_SIZE) | (reach * scale < 1 / _MAX_SIZE))
    return np.asarray((low > high) | ~(blurred | extreme))


def is_slip(size: Any, usual: Any) -> Any:
    """Return whether a number is beyond float32 and out of all proportion, as 1e99 beside 40."""
    return (size > np.finfo(np.float32).max.item()) & (size / 1e30 > usual)


def origin_and_scale(low: float, high: float, *, shift: bool) -> tuple[float, float]:
    """Return values for which a column `fits_float32`; the scale is a power of two, so exact."""
    low, high = float(low), float(high)
    origin = low if shift and 1e-14 * abs(high) < high - low < abs(low) else 0.0
    reach = max(abs(low - origin), abs(high - origin))
    if not reach or 1 / _MAX_SIZE < reach < _MAX_SIZE:
        return origin, 1.0
    return origin, math.ldexp(1, min(1023, -math.frexp(reach)[1]))


def loses_digits(how: str, x: Any) -> bool:
    """Return whether samples must be scaled before they become float32; this may read them all."""
    if how == "none" or x.dtype.kind not in "iuf" or np.can_cast(x.dtype, np.float32):
        return False
    rows = Rows(x, dtype=np.float64)
    low, high = _extremes(rows)
    fits = fits_float32(low, high, 0, 1, shift=how != "max").all()
    if fits or not np.isfinite([low, high]).all():
        return False
    usual = np.quantile(np.abs(next(rows.blocks())), 0.9, axis=0, method="lower")
    return not is_slip(np.maximum(-low, high), usual).any()  # which is left to be refused


def measure_precisely(how: str, x: Rows) -> tuple[Any, Any]:
    """Return what `measure_scale` does, as arrays of float64, for samples that `loses_digits`."""
    rows = Rows(x.source, x.rows, np.float64)
    low, high = _extremes(rows)
    if how == "max":
        return np.zeros(len(low)), np.full(len(low), 1 / (np.maximum(-low, high).max() or 1))
    pairs = (origin_and_scale(*ends, shift=True) for ends in zip(low, high, strict=True))
    rows.shift, rows.factor = origin, scale = np.array([*pairs]).T
    shift, factor = measure_scale("standard", rows)
    return origin + shift / scale, factor * scale


def _extremes(x: Rows) -> tuple[NDArray[Any], NDArray[Any]]:
    low, high = np.full(x.shape[1], np.inf), np.full(x.shape[1], -np.inf)
    for block in x.blocks():
        low, high = np.minimum(low, block.min(axis=0)), np.maximum(high, block.max(axis=0))
    return low, high


def measure_scale(how: str, x: Any) -> tuple[Any, Any]:
    """Return shift and factor, so that ``(x - shift) * factor`` is scaled as ``data.scale`` says.

    If `x` is not in memory, it is read once, in blocks.
    """
    if how == "none":
        return UNSCALED
    sparse = isinstance(x, Rows) and isinstance(x.source, SparseMatrix)
    moments, largest, nonzero = _of_sparse(x) if sparse else _of_dense(x)
    deviation = moments.deviation
    if how == "max" or (how == "auto" and _one_unit(deviation, largest, nonzero / len(x))):
        return 0, 1 / (float(largest.max(initial=0)) or 1)
    if how == "auto" and sparse and x.sparse:  # a shift would fill the zeros
        return 0, (1 / np.where(largest > 0, largest, largest.max())).astype(x.dtype)
    return moments.mean.astype(x.dtype), (1 / np.where(deviation, deviation, 1)).astype(x.dtype)


def _one_unit(deviation: NDArray[Any], largest: NDArray[Any], filled: NDArray[Any]) -> bool:
    """Return whether columns share a range, as pixels and indicators do.

    Standardising those would blow up the columns that are nearly always zero.
    """
    top, varying = largest.max(initial=0), deviation > 0
    drowned = varying & (deviation < 0.05 * top) & (filled > 0.25)
    return bool(2 * (largest[varying] == top).sum() >= varying.sum() and not drowned.any())


def _of_dense(x: Any) -> tuple[Moments, NDArray[Any], NDArray[Any]]:
    """Return moments, largest magnitude and number of nonzeros of each column."""
    moments, (largest, nonzero) = Moments(0, 0.0, 0.0), np.zeros((2, x.shape[1]))
    for block in (x if isinstance(x, Rows) else Rows(x, dtype=x.dtype)).blocks():
        moments = moments.merged(Moments.of(block))
        largest = np.maximum(largest, np.abs(block).max(axis=0))
        nonzero += np.count_nonzero(block, axis=0)
    return moments, largest, nonzero


def _of_sparse(x: Rows) -> tuple[Moments, NDArray[Any], NDArray[Any]]:
    """Return what `_of_dense` does, in a time that follows the number of entries."""
    count, width = x.shape
    check_memory(64 * width, f"scaling {width:,} features", "number the features without gaps")

    def entries() -> Iterator[tuple[NDArray[Any], NDArray[Any]]]:
        for first in range(0, count, 4096):
            _, places = x.source.entries(x.rows[first : first + 4096])
            yield x.source.columns[places], x.source.values[places].astype(np.float64)

    total, largest, nonzero = np.zeros((3, width))
    for columns, values in entries():
        np.add.at(total, columns, values)
        np.add.at(nonzero, columns, 1.0)
        np.maximum.at(largest, columns, np.abs(values))
    mean = total / count
    squares = (count - nonzero) * mean**2
    for columns, values in entries():
        np.add.at(squares, columns, (values - mean[columns]) ** 2)
    return Moments(count, mean, squares), largest, nonzero
