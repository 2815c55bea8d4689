"""What the measurements tell of each parameter, from the Jacobian at the minimum.

For one quantity the errors are those of `scipy.optimize.curve_fit`: with ``absolute_sigma`` if it
has uncertainties, else from the scatter of its residuals. Several quantities without uncertainties
scatter differently, so each gets its own variance in the sandwich estimator: H. White, "A
heteroskedasticity-consistent covariance matrix estimator", Econometrica 48, 1980.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.metaheuristics.calibration.differences import Jacobian
from paropt_hpc.metaheuristics.space import Rows

Mask = NDArray[np.bool_]
_SHARE = 0.03  # of a parameter in a direction without effect, from which on it belongs to it
_CORRELATED = 0.99


class Errors(NamedTuple):
    """The uncertainty of k parameters, in the units of their columns."""

    #: shape (k,); infinite if the data leave a parameter open, NaN if their scatter is unknown
    errors: Rows
    #: shape (k, k); NaN where an error is not finite
    correlations: Rows
    #: groups of parameters that compensate for each other; a single one has no effect at all
    groups: list[list[int]]
    #: shape (k, n): how each parameter follows each measured value, in units of its uncertainty
    sensitivities: Rows


def standard_errors(
    jacobian: Jacobian, residuals: Rows, unknown: Sequence[Mask], sizes: Rows
) -> Errors:
    """Return the standard errors at a minimum.

    Parameters
    ----------
    jacobian : Jacobian
    residuals : ndarray, shape (n,)
    unknown : sequence of ndarray of bool, shape (n,)
        Groups of residuals that share a variance which must be estimated; that of the others is 1.
    sizes : ndarray, shape (k,)
        Errors above these make a parameter useless.
    """
    n, k = jacobian.matrix.shape
    u, singular, vt, lengths = jacobian.resolved()
    blind = np.eye(k) - vt.T @ vt
    variances = np.ones(n)
    for group in unknown:
        freedom = group.sum() - np.square(u[group]).sum()
        variances[group] = np.square(residuals[group]).sum() / freedom if freedom > 0.1 else np.nan
    inverse = (vt.T / singular) @ u.T / lengths[:, None]
    covariance = (inverse * np.nan_to_num(variances)) @ inverse.T
    errors = np.sqrt(np.diag(covariance))
    # Values that are matched exactly matter only to the parameters that follow from them.
    weights = np.square(inverse)
    errors[weights[:, np.isnan(variances)].sum(axis=1) > 1e-4 * weights.sum(axis=1)] = np.nan
    errors[np.diag(blind) > _SHARE**2] = np.inf
    with np.errstate(divide="ignore", invalid="ignore"):
        correlations = covariance / np.outer(errors, errors)
    correlations[~np.isfinite(np.add.outer(errors, errors))] = np.nan
    loose = errors > sizes
    linked = (np.abs(blind) > _SHARE**2) & np.outer(np.isinf(errors), np.isinf(errors))
    linked |= (np.abs(correlations) > _CORRELATED) & np.outer(loose, loose) & ~np.eye(k, dtype=bool)
    return Errors(errors, correlations, _groups(linked), inverse)


def _groups(linked: Mask) -> list[list[int]]:
    """Return the connected parts of a graph, without the nodes that have no edge."""
    from scipy.sparse.csgraph import connected_components

    count, parts = connected_components(linked, directed=False)
    groups = [
        np.flatnonzero((parts == part) & linked.any(axis=1)).tolist() for part in range(count)
    ]
    return [group for group in groups if group]
