"""Passes that measure and scale matrices by row and column.

`gradients` are one or more matrices of one shape (m, n), each as a contiguous vector of float32,
float16 or bfloat16. `Sides` has float32 arrays of the shapes (matrices, m) and (matrices, n); as
factors, an entry is multiplied by that of its row and then by that of its column. Arrays must not
overlap. The native kernels raise ValueError for an array of the wrong length or layout.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from paropt_hpc.kernels import backend, reference_scaling
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.reference_scaling import BAND

Sides = tuple[Array, Array]


def magnitudes(gradients: Sequence[Array], m: int, n: int) -> Sides:
    """Return the sums of the magnitudes in each row and in each column."""
    return _sums(partial(_kernels().scaling_magnitudes, gradients), len(gradients), m, n)


def accumulate(residual: Array, kept: Sides, gradients: Sequence[Array], added: Sides) -> None:
    """Compute ``residual = residual * kept + gradient * added`` in float32.

    The residual stays finite: a new term or a sum that is NaN counts as 0, and sums are bounded.
    """
    _kernels().scaling_accumulate(residual, kept, gradients, added)


def scale(values: Array, factors: Sides, gradients: Sequence[Array]) -> Sides:
    """Overwrite the gradients with ``values * factors``, and return their `magnitudes`.

    float16 saturates at 65504.
    """
    kernel = partial(_kernels().scaling_scale, values, factors, gradients)
    return _sums(kernel, len(gradients), factors[0].shape[1], factors[1].shape[1])


def _sums(kernel: Callable[[Sides], None], count: int, m: int, n: int) -> Sides:
    rows, bands = np.empty((count, m), np.float32), np.empty((count, -(-m // BAND), n), np.float32)
    kernel((rows, bands))
    with np.errstate(over="ignore"):
        return rows, bands.sum(1)


def _kernels() -> Any:
    return reference_scaling if backend.name() == "reference" else backend.implementation()
