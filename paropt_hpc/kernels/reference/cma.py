"""The NumPy references of the kernels of CMA-ES, with the same bits as the native ones.

``csrc/search/cma.hpp`` defines the terms and the arguments. A covariance matrix or a root with one
axis is a diagonal. Sums run in the order of the native loops, so none of them uses BLAS.
"""

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

type _Doubles = NDArray[np.float64]
type _Flags = NDArray[np.bool_]
type _Order = NDArray[np.int64]

_silent = np.errstate(all="ignore")  # a distribution that has collapsed gives NaN, as in C++


def _diagonal(matrix: _Doubles) -> _Doubles:
    return matrix if matrix.ndim == 1 else matrix.diagonal()


def _squared_lengths(z: _Doubles) -> _Doubles:
    return np.cumsum(z * z, axis=-1)[..., -1]


def _folded(u: _Doubles) -> _Doubles:
    return u - 2 * np.rint(u / 2)


def _steps(root: _Doubles, z: _Doubles) -> _Doubles:
    if root.ndim == 1:
        return z * root
    y = np.zeros_like(z)
    for k, row in enumerate(root):
        y += z[..., k, None] * row
    return y


def _to_normals(root: _Doubles, mean: _Doubles, sigma: float, z: _Doubles) -> _Doubles:
    """Turn points of the cube into limited normal vectors; return the lengths before the limit."""
    n = len(mean)
    z[:] = (z - mean) / sigma
    if root.ndim == 1:
        z /= root
    else:
        for k, row in enumerate(root):
            z[:, k] /= row[k]
            z[:, k + 1 :] -= z[:, k, None] * row[k + 1 :]
    lengths, longest = np.sqrt(_squared_lengths(z)), math.sqrt(n) + 2 * n / (n + 2)
    z *= np.where(lengths > longest, longest / lengths, 1.0)[:, None]
    return lengths


@_silent
def cma_factor(covariance: _Doubles, root: _Doubles) -> None:
    """Compute the upper Cholesky factor; a pivot that is not positive leaves a row of zeros."""
    if covariance.ndim == 1:
        root[:] = np.where(covariance > 0, np.sqrt(covariance), 0.0)
        return
    rest = covariance.copy()
    root[:] = 0
    for i, row in enumerate(root):
        if rest[i, i] > 0:
            row[i:] = rest[i, i:] / math.sqrt(rest[i, i])
        rest[i + 1 :, i + 1 :] += -row[i + 1 :, None] * row[i + 1 :]


@_silent
def cma_sample(
    root: _Doubles, mean: _Doubles, sigma: float, lower: _Doubles, upper: _Doubles, z: _Doubles,
    x: _Doubles, is_wide: _Flags | None, is_reflected: _Flags | None,
) -> None:  # fmt: skip
    """Write the rows of normal vectors, and renew those that are reflected in a wide column."""
    points = _steps(root, z) * sigma + mean
    is_outside = (points < 0) | (points > 1)
    inside = np.where(is_outside, np.abs(_folded(points)), points)
    np.minimum(inside * (upper - lower) + lower, upper, out=x)
    is_outside &= False if is_wide is None else is_wide
    has_moved = is_outside.any(axis=1)
    if is_reflected is not None:
        is_reflected[:] = has_moved
    if has_moved.any():
        learned = np.where(is_outside, inside, points)[has_moved]
        _to_normals(root, mean, sigma, learned)
        z[has_moved] = learned


@_silent
def cma_normals(
    root: _Doubles, mean: _Doubles, sigma: float, lower: _Doubles, upper: _Doubles, x: _Doubles,
    z: _Doubles, lengths: _Doubles,
) -> None:  # fmt: skip
    """Write the normal vectors of rows, limited to a usual length, and their former lengths."""
    z[:] = (x - lower) / (upper - lower)
    lengths[:] = _to_normals(root, mean, sigma, z)


@_silent
def cma_update(
    z: _Doubles, order: _Order, weights: _Doubles, is_spared: _Flags | None,
    rates: Sequence[float], sigma: float, max_length: float, root: _Doubles, mean: _Doubles,
    path: _Doubles, path_sigma: _Doubles, covariance: _Doubles,
) -> float:  # fmt: skip
    """Update the last four arrays, and return the length of `path_sigma`."""
    mu_eff, c_c, c_sigma, c_1, c_mu = rates
    if is_spared is not None:
        weights = np.where(is_spared[order] & (weights < 0), 0.0, weights)
    z, weights = z[order[weights != 0]], weights[weights != 0]
    middle = sum(weights[weights > 0, None] * z[weights > 0], np.zeros_like(mean))
    step = _steps(root, middle)
    mean += sigma * step
    gain_sigma = math.sqrt(c_sigma * (2 - c_sigma) * mu_eff)
    path_sigma[:] = (1 - c_sigma) * path_sigma + gain_sigma * middle
    length, variance = math.sqrt(_squared_lengths(path_sigma)), c_c * (2 - c_c)
    gain, missing = (math.sqrt(variance * mu_eff), 0.0) if length < max_length else (0.0, variance)
    path[:] = (1 - c_c) * path + gain * step

    covariance *= 1 + c_1 * missing - c_1 - c_mu * np.cumsum([0.0, *weights])[-1]
    squares = np.maximum(_squared_lengths(z) / len(mean), 1e-300)
    weights = c_mu * np.where(weights < 0, weights / squares, weights)
    product = np.multiply if root.ndim == 1 else np.multiply.outer
    for weight, y in zip([c_1, *weights], [path, *_steps(root, z)], strict=True):
        covariance += product(weight * y, y)
    if root.ndim == 2:
        np.copyto(covariance, covariance.T.copy(), where=np.tri(len(mean), dtype=bool))
    return length


@_silent
def cma_diagonal_step(
    z: _Doubles, order: _Order, weights: _Doubles, rate: float, covariance: _Doubles,
    root: _Doubles, logarithms: _Doubles,
) -> None:  # fmt: skip
    """Write the logarithms of the factors by which the standard deviations should change."""
    negative_sum = -np.cumsum([0.0, *np.minimum(weights, 0)])[-1]
    balanced = np.where(weights < 0, weights / negative_sum, weights)
    moments = sum(balanced[:, None] * (z[order] ** 2 - 1), np.zeros_like(logarithms))
    ratio = np.fmax.reduce(np.sqrt(covariance.diagonal()) / root.diagonal(), initial=0)
    logarithms[:] = moments * (rate / (2 * max(1.0, 2 * ratio * ratio - 1.5)))


@_silent
def cma_fit_to_box(
    sigma: float, scale: _Doubles, min_deviation: _Doubles | None, widths: Sequence[float],
    mean: _Doubles, path: _Doubles, path_sigma: _Doubles, covariance: _Doubles, is_wide: _Flags,
) -> None:  # fmt: skip
    """Scale the standard deviations, mirror the distribution into the cube, and note the widths."""
    if min_deviation is not None:
        np.fmax(scale, min_deviation / (sigma * np.sqrt(_diagonal(covariance))), out=scale)
    is_outside, distances = (mean < 0) | (mean > 1), _folded(mean)
    np.abs(distances, out=mean, where=is_outside)
    for mirrored in scale, path, path_sigma:
        np.negative(mirrored, out=mirrored, where=is_outside & (distances < 0))
    covariance *= scale * scale if covariance.ndim == 1 else scale[:, None] * scale
    is_wide[:] = sigma * np.sqrt(_diagonal(covariance)) > np.where(is_wide, widths[0], widths[1])


@_silent
def cma_extent(
    root: _Doubles, mean: _Doubles, sigma: float, covariance: _Doubles, path: _Doubles,
    is_counted: _Flags | None, of_correlations: bool,
) -> float:  # fmt: skip
    """Return the longest step of the counted columns, or NaN if the distribution has collapsed."""
    spread = np.sqrt(_diagonal(covariance))
    edges = _diagonal(root) / (spread if of_correlations else 1)
    if not edges.min() > 1e-7 * edges.max() or (mean == mean + 0.2 * sigma * spread).any():
        return math.nan
    steps = np.fmax(spread, np.abs(path))
    return sigma * float(steps.max(initial=0, where=True if is_counted is None else is_counted))
