"""Whether the sources inherit the error of the last result, as parameters do and gradients do not.

Deterministic gradients change smoothly and may agree on all ranks, so they look like parameters.
But if the result replaces the model, its rounding error is a part of the next exact mean. The slope
of a regression on that error is then near 1, and for gradients it is zero or slightly negative.
Second differences remove the drift, which is much larger than the error.
"""

import numpy as np

from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.reference.jumps import Flags, Floats, energies_of

MIN_STEPS = 5  # with fewer, the scatter of a short array is too uncertain

_SURELY_BELOW = 0.05  # the slope; a loop may also move only a tenth of the way to the result
_EACH_BELOW = 0.5  # that of a single array, which may have few groups
_MARGIN = 4.0  # standard errors
_EXPLAINED_BELOW = 0.25  # the energy that a slope of 1 leaves over, in a group that inherits


@np.errstate(all="ignore")
def forgets_errors(exact: Floats, results: Floats, jumped: Flags, owners: Array) -> bool:
    """Return whether each array that has jumped clearly does not inherit errors.

    Noise hides the answer, which then is no.

    Parameters
    ----------
    exact, results : ndarray
        Samples of the exact and the delivered means before the jump, by step, group and entry.
    jumped, owners : ndarray
        For each group, whether it has jumped, and the number of its array.
    """
    errors = np.where(exact != 0, results - exact, 0)
    causes = np.diff(errors[:-1], axis=0)
    effects = np.diff(exact, 2, axis=0)
    # A frozen layer may share its array with others.
    left_over, whole = (energies_of(one).sum(axis=0) for one in (effects - causes, effects))
    if (jumped & ~(left_over > _EXPLAINED_BELOW * whole)).any():
        return False
    # Each group and step counts alike, whatever its scale, and also if it had a spike.
    scales = np.sqrt(energies_of(causes) + energies_of(effects))[..., None]
    causes, effects = (np.nan_to_num(one / scales) for one in (causes, effects))
    arrays = np.unique(owners[jumped])
    parts = [(np.isin(owners, arrays), _SURELY_BELOW)]
    parts += [(owners == array, _EACH_BELOW) for array in arrays]
    return all(_largest_slope(causes[:, at], effects[:, at]) < limit for at, limit in parts)


def _largest_slope(causes: Floats, effects: Floats) -> float:
    """Return the upper end of the slope's confidence interval, or NaN if there were no errors."""
    energy = np.square(causes).sum()
    slope = (causes * effects).sum() / energy
    # Successive differences share their terms, so the steps of an entry are summed first.
    scores = (causes * (effects - slope * causes)).sum(axis=0)
    error = np.sqrt(np.square(scores).sum()) / energy
    return float(slope + _MARGIN * error)
