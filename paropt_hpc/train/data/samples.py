"""Samples as readers return them, and their checks."""

import math
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import DataError
from paropt_hpc.train.data.rows import SparseMatrix
from paropt_hpc.train.ragged import Ragged

Samples = tuple[Any, NDArray[Any]]  # features, indexed like an array, and labels


def flat(source: str | Path, x: Any) -> Any:
    """Return samples of any shape, or a sparse matrix of SciPy, as one row each."""
    if hasattr(x, "tocsr"):
        return SparseMatrix.from_scipy(x)
    x = x.to_numpy() if hasattr(x, "to_numpy") else x
    if x.ndim < 2:
        raise DataError(f"{source}: samples must have at least 2 axes, got shape {x.shape}")
    return x.reshape(x.shape[0], math.prod(x.shape[1:]))


def check_numbers(source: str | Path, x: Any, dtype: str) -> None:
    """Raise DataError, with the row in `source`, unless all features are finite as `dtype`."""
    if isinstance(x, Ragged):
        return
    if x.dtype.kind not in "biuf":
        raise DataError(f"{source}: samples must be numbers, got dtype {x.dtype}")
    if x.dtype.kind == "f" and (row := _first_not_finite(x, dtype)) is not None:
        raise DataError(
            f"{source}: row {row} (counted from 0) has a feature that is NaN or infinite as "
            f"{dtype}; replace it or remove the row"
        )


def _first_not_finite(x: Any, dtype: str) -> int | None:
    if isinstance(x, SparseMatrix):
        bad = np.flatnonzero(~np.isfinite(x.values))
        return int(np.searchsorted(x.ends, bad[0], "right")) if bad.size else None
    step = max(1, 2**20 // max(1, math.prod(x.shape[1:])))
    for first in range(0, len(x), step):
        with np.errstate(over="ignore"):
            finite = np.isfinite(np.asarray(x[first : first + step], dtype))
        if not finite.all():
            return first + int(np.nonzero(~finite)[0][0])
    return None
