"""Passes that measure and scale matrices by row and column.

`gradients` are one or more matrices of one shape (m, n), each as a contiguous vector of float32,
float16 or bfloat16. `Sides` has float32 arrays of the shapes (matrices, m) and (matrices, n); as
factors, an entry is multiplied by that of its row and then by that of its column. Arrays must not
overlap. All functions raise ValueError for an array of the wrong length or layout.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from paropt_hpc.kernels import backend, reference_scaling
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.reference_scaling import BAND

Sides = tuple[Array, Array]


def magnitudes(gradients: Sequence[Array], m: int, n: int) -> Sides:
    """Return the sums of the magnitudes in each row and in each column."""
    rows = np.empty((len(gradients), m), np.float32)
    bands = np.empty((len(gradients), -(-m // BAND), n), np.float32)
    _kernels().scaling_magnitudes(gradients, (rows, bands))
    with np.errstate(over="ignore"):
        return rows, bands.sum(1)


def accumulate(residual: Array, kept: Sides, gradients: Sequence[Array], added: Sides) -> None:
    """Compute ``residual = residual * kept + gradient * added`` in float32.

    The residual stays finite: a new term or a sum that is NaN counts as 0, and sums are bounded.
    """
    _kernels().scaling_accumulate(residual, kept, gradients, added)


def scale(values: Array, factors: Sides, gradients: Sequence[Array]) -> None:
    """Overwrite the gradients with ``values * factors``; float16 saturates at 65504."""
    _kernels().scaling_scale(values, factors, gradients)


def _kernels() -> Any:
    return reference_scaling if backend.name() == "reference" else backend.implementation()
