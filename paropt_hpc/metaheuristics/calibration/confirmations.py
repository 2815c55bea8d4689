"""How many starts must confirm a minimum that leaves more unexplained than the uncertainties."""

import math

import numpy as np

from paropt_hpc.metaheuristics.calibration.levenberg_marquardt import Minimum
from paropt_hpc.metaheuristics.space import Rows

_MANY = 8  # starts, for a minimum that explains little of the measurements
_MIN_POINTS = 10  # of a curve, to tell scatter from a trend


def starts_for(minimum: Minimum, *, is_poor: bool, scatters: bool) -> int:
    """Return that number, given whether the residuals are mere scatter."""
    if not is_poor:
        return 0 if scatters and minimum.is_sharp else 1
    return 2 if scatters and minimum.is_sharp else _MANY


def is_scatter(residuals: Rows) -> bool:
    """Return whether neighbours on a curve are independent, so that no model would fit better.

    J. von Neumann, "Distribution of the ratio of the mean square successive difference to the
    variance", Ann. Math. Statist. 12, 1941.
    """
    if (count := len(residuals)) < _MIN_POINTS:
        return False
    steps = np.diff(residuals)
    return bool(steps @ steps >= 2 * (1 - 2 / math.sqrt(count)) * (residuals @ residuals))
