"""The entries that least squares adds to the result of `minimize`."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from paropt_hpc.metaheuristics.history.record import Columns
from paropt_hpc.metaheuristics.scipy_api.user_function import UserFunction


def fit_fields(fit: Mapping[str, Any] | None, function: UserFunction) -> dict[str, Any]:
    """Return them, given the entry ``fit`` of the summary."""
    if fit is None:
        return {}
    space, names = function.space, Columns(function.space).names
    searched = np.array([fit["standard_errors"].get(name) for name in names], np.float64)
    correlations = np.full((len(names), len(names)), np.nan)
    if fit["correlations"]:
        real = np.flatnonzero(np.isinf(space.levels))
        correlations[np.ix_(real, real)] = np.array(fit["correlations"], np.float64)
    covariance = correlations * np.outer(searched, searched)
    errors: Any = {name: np.zeros(np.shape(one))[()] for name, one in space.fixed.items()}
    for name, variable in space.variables.items():
        own = searched[space.columns[name]]
        errors[name] = own if variable.size else float(own[0])
    if function.takes_vectors:
        errors = np.hstack([errors[name] for name in space.names])
        for axis in (0, 1):
            covariance = np.insert(covariance, space.fixed_numbers[0], 0.0, axis)
    else:
        errors = {name: errors[name] for name in space.names} if space.named else errors[""]
    residuals = np.array(fit["quantities"]["residuals"]["simulated"], np.float64)
    return {"standard_errors": errors, "covariance": covariance, "residuals": residuals}
