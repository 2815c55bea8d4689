"""When least squares has confirmed its best minimum, and why it has ended."""

import math
from typing import NamedTuple

import numpy as np

from paropt_hpc.metaheuristics.calibration.levenberg_marquardt import Minimum
from paropt_hpc.metaheuristics.calibration.report import chance_limit
from paropt_hpc.metaheuristics.objectives.programs.misfit import Measurements, Quantity
from paropt_hpc.metaheuristics.space import Rows

_MANY = 8  # starts, for a minimum that explains little of the measurements
_MIN_POINTS = 10  # of a curve, to tell scatter from a trend


class Ending(NamedTuple):
    """The entries ``reason`` and ``fault`` of a summary."""

    reason: str
    fault: str | None = None


def ending_of(minimum: Minimum | None, confirmed: bool, limit: str, remedy: str) -> Ending:
    """Return the ending at a minimum; `limit` names the budget, and `remedy` how to get more."""
    if minimum is not None and minimum.converged:
        if confirmed:
            return Ending("convergence")
        return Ending(
            limit, f"the budget has ended before other starts confirmed the fit; {remedy}"
        )
    if minimum is not None and minimum.is_blocked:
        return Ending(
            "failures" if minimum.has_ended else limit,
            "least squares has not converged: the program fails on the way to a better fit; "
            "remove the cause of these failures, or set bounds that exclude them",
        )
    if minimum is not None and minimum.has_ended:
        return Ending(
            "no progress",
            "least squares has not converged: the misfit slopes at the best point, but no step "
            "lowers it; look for a jump in the output, or tighten the tolerance of the solver",
        )
    return Ending(limit, f"least squares has not converged within the budget; {remedy}")


class Confirmations:
    """Judges a minimum by what it leaves unexplained; the misfit `poor` is 10 % of the variance."""

    def __init__(self, measurements: Measurements) -> None:
        self._quantities = measurements.quantities
        self._good = self._allowance = self.poor = 0.0
        for measured, _, _, part in self._quantities:
            count, weights = len(measured.y), measurements.uncertainties[part] ** -2
            # The assumed uncertainty of 1 % may be far too large.
            self._good += 0.1 * count if measured.uncertainty is None else chance_limit(count)
            is_curve = measured.x is not None and count > 1
            if is_curve and measured.uncertainty is None:
                self._allowance += 3**2 * count  # 3 % of its spread
            level = np.average(measured.y, weights=weights) if is_curve else 0.0
            self.poor += 0.1 * float(weights @ np.square(measured.y - level))

    def needed(self, minimum: Minimum, is_guessed: bool) -> int:
        """Return the number of starts for a minimum, to which a guess of the user may have led."""
        if minimum.misfit <= self._good + is_guessed * self._allowance:
            return 0
        # Where variables offset each other, the descent may have run along an endless valley.
        is_sharp = minimum.jacobian is not None and not minimum.jacobian.is_singular
        scatters = all(_is_scatter(one, minimum.residuals[one.part]) for one in self._quantities)
        if minimum.misfit <= self.poor:
            return 0 if scatters and is_sharp else 1
        return 2 if scatters and is_sharp else _MANY


def _is_scatter(quantity: Quantity, residuals: Rows) -> bool:
    """Return whether neighbours on a curve are independent, so that no model would fit better.

    J. von Neumann, "Distribution of the ratio of the mean square successive difference to the
    variance", Ann. Math. Statist. 12, 1941.
    """
    x, count = quantity.measured.x, len(residuals)
    if x is None or count < _MIN_POINTS or quantity.measured.uncertainty is not None:
        return False
    steps = np.diff(residuals[np.argsort(x, kind="stable")])
    return bool(steps @ steps >= 2 * (1 - 2 / math.sqrt(count)) * (residuals @ residuals))
