"""The reference implementation of `paropt_hpc.kernels.scaling`, whose results are binding."""

from collections.abc import Sequence

import numpy as np

from paropt_hpc.kernels.arrays import Array

BAND, LANES = 128, 16  # a column has a partial sum for each band of rows, and a row so many lanes
LIMIT = 2.0**40  # of an entry of a residual, so that products of two stay finite

_Sides = tuple[Array, Array]


@np.errstate(all="ignore")
def scaling_magnitudes(gradients: Sequence[Array], sums: _Sides) -> None:
    """Sum in a fixed order, which ``cumsum`` has."""
    rows, bands = sums
    x = abs(_stacked(gradients, rows.shape[1]))
    lanes = np.pad(x, [(0, 0), (0, 0), (0, -x.shape[2] % LANES)]).reshape(*rows.shape, -1, LANES)
    rows[:] = lanes.cumsum(2)[:, :, -1].cumsum(2)[:, :, -1]
    for band in range(bands.shape[1]):
        bands[:, band] = x[:, band * BAND :][:, :BAND].cumsum(1)[:, -1]


@np.errstate(all="ignore")
def scaling_accumulate(
    residual: Array, kept: _Sides, gradients: Sequence[Array], added: _Sides
) -> None:
    """Add the scaled gradients to the scaled residual."""
    fresh = _scaled(_stacked(gradients, added[0].shape[1]), added)
    total = _scaled(residual, kept) + np.where(np.isnan(fresh), 0, fresh)
    residual[:] = np.where(np.isnan(total), 0, total).clip(-LIMIT, LIMIT)


@np.errstate(all="ignore")
def scaling_scale(values: Array, factors: _Sides, gradients: Sequence[Array], sums: _Sides) -> None:
    """Write the scaled values, and sum their magnitudes."""
    for gradient, x in zip(gradients, _scaled(values, factors), strict=True):
        gradient[:] = (x.clip(-65504, 65504) if gradient.dtype == np.float16 else x).ravel()
    scaling_magnitudes(gradients, sums)


def _stacked(gradients: Sequence[Array], rows: int) -> Array:
    return np.stack(gradients).astype(np.float32).reshape(len(gradients), rows, -1)


def _scaled(x: Array, factors: _Sides) -> Array:
    return x * factors[0][:, :, None] * factors[1][:, None]
