"""The checks of mixing matrices that a user gives."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import ConfigError

_ROUNDING = 1e-6  # the weights may have been computed in float32
_REMEDY = "for a graph without weights use topology.from_edges(size, graph.edges)"


def checked_matrices(given: Any) -> NDArray[np.float64]:
    """Return one doubly stochastic matrix or several, with shape (steps, size, size)."""
    try:
        found = np.array([_dense(one) for one in _dense(given)])
        steps = found.astype(np.float64, casting="unsafe" if found.dtype == object else "same_kind")
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"mixing matrices must have real numbers and the same size ({error}); {_REMEDY}"
        ) from None
    if steps.ndim not in (2, 3) or steps.shape[-1] != steps.shape[-2] or not steps.size:
        raise ConfigError(f"a mixing matrix must be square, got shape {steps.shape}; {_REMEDY}")
    steps = steps.reshape(-1, *steps.shape[-2:])
    for number, matrix in enumerate(steps):
        _check(matrix, f"mixing matrix {number}" if len(steps) > 1 else "the mixing matrix")
    return steps


def _dense(matrix: Any) -> Any:
    if hasattr(matrix, "toarray"):
        return matrix.toarray()
    return np.asarray(matrix) if hasattr(matrix, "__array__") else matrix


def _check(matrix: NDArray[np.float64], name: str) -> None:
    for row, column in np.argwhere(~np.isfinite(matrix) | (matrix < -_ROUNDING)):
        raise ConfigError(
            f"weights of {name} must be finite and not negative, got {matrix[row, column]:g} in "
            f"row {row}, column {column}; {_REMEDY}"
        )
    for axis, line, why in (1, "row", ""), (0, "column", ", or the mean of the ranks drifts"):
        sums = matrix.sum(axis)
        for at in np.flatnonzero(abs(sums - 1) > _ROUNDING):
            raise ConfigError(
                f"each {line} of {name} must sum to one{why}, got {sums[at]:.7g} in {line} {at}; "
                f"{_REMEDY}"
            )
