"""A function that returns residuals, as the `Model` of a calibration.

Its data are unknown. In their place stands what a typical variable contributes to the residuals:
for a factor of the whole model, that is the model itself.
"""

import math
import statistics
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from paropt_hpc.metaheuristics.calibration import report
from paropt_hpc.metaheuristics.calibration.confirmations import is_scatter, starts_for
from paropt_hpc.metaheuristics.calibration.jacobian import has_scale, real_columns
from paropt_hpc.metaheuristics.calibration.levenberg_marquardt import Minimum
from paropt_hpc.metaheuristics.calibration.model import Simulation, Task
from paropt_hpc.metaheuristics.history.record import Columns
from paropt_hpc.metaheuristics.objectives.evaluation import SKIPPED, Objective
from paropt_hpc.metaheuristics.objectives.evaluation_number import numbered
from paropt_hpc.metaheuristics.objectives.residuals import split_residuals, sum_of_squares
from paropt_hpc.metaheuristics.objectives.timeouts import allowed_seconds
from paropt_hpc.metaheuristics.space import Rows, Space

_EXACT, _CLOSE = 1e-5, 0.03  # shares of the data's spread; the latter suffices after a guess
_NIL = 1e-9  # share of a sum of squares that the errors of a Jacobian explain
_REMEDIES = {
    "the program": "the function",
    "set their uncertainty": "divide them by their uncertainty, and set the option absolute_sigma",
    "print more digits, or set objective.noisy if the function is random": "compute it in float64",
}


class FunctionModel:
    """The `Model` of an objective whose function is `summed`.

    With `absolute_sigma` the residuals have the variance 1; otherwise their scatter tells it.
    """

    precision = float(np.finfo(np.float64).eps)
    patience: float = 16  # without the data, a right fit may look poor

    def __init__(self, objective: Objective, space: Space, *, absolute_sigma: bool) -> None:
        self._objective, self._space, self._absolute_sigma = objective, space, absolute_sigma
        self.seconds_allowed = allowed_seconds(objective)
        self.at_once: int = getattr(objective, "workers", 1)

    def simulate(self, tasks: Sequence[Task], observe: Callable[[Simulation], bool]) -> None:
        """Call the function."""
        # One by one, or the rounding of a vectorized function would depend on the number of ranks.
        step = len(tasks) if hasattr(self._objective, "workers") else 1
        for first in range(0, len(tasks), step):
            simulations = self._simulated(tasks[first : first + step])
            if not all([*map(observe, simulations)]):
                return

    def _simulated(self, tasks: Sequence[Task]) -> list[Simulation]:
        with numbered([number for number, _ in tasks]):
            results = self._objective(np.array([row for _, row in tasks]))
        simulations = []
        for i in np.flatnonzero(results.status != SKIPPED).tolist():
            residuals, extras = split_residuals((results.extras or {}).get(i))
            status, cause = int(results.status[i]), results.texts.get(i, "")
            one = Simulation(*tasks[i], [], status, cause, results.seconds / len(tasks))
            if not status:
                rounding = self.precision * math.sqrt(results.f[i] / len(residuals))
                one = one._replace(values=residuals.tolist(), rounding=[rounding])
            simulations.append(one._replace(extras=extras))
        return simulations

    def counts(self, total: int) -> list[int]:
        """Return the length of the one quantity."""
        return [total]

    def residuals(self, values: Rows) -> Rows:
        """Return the values, which are the residuals."""
        return values

    def _variation(self, minimum: Minimum) -> float:
        """Estimate the sum of squares of the data around their mean."""
        if minimum.jacobian is None:
            return 0.0
        real = real_columns(self._space)
        sizes = np.where(has_scale(self._space, "log"), 1.0, minimum.row)[real]
        effects = minimum.jacobian.matrix * sizes
        largest = max(map(sum_of_squares, effects.T))
        # An offset moves all residuals alike, and tells nothing of their spread.
        spreads = [_spread(one) for one in effects.T if _spread(one) > _NIL * sum_of_squares(one)]
        typical = statistics.median_low(spreads or [largest])
        # On a plateau, large terms may offset each other.
        together = _spread(effects.sum(axis=1))
        is_offset = minimum.jacobian.is_singular and together > _NIL * largest
        return min(typical, together) if is_offset else typical

    def is_poor(self, minimum: Minimum) -> bool:
        """Return whether a minimum seems to leave a tenth of the variance unexplained."""
        return minimum.misfit > max(0.1 * self._variation(minimum), minimum.noise)

    def needed(self, minimum: Minimum, is_guessed: bool) -> int:
        """Return the number of starts for a minimum."""
        good = (_CLOSE if is_guessed else _EXACT) ** 2 * self._variation(minimum)
        if self._absolute_sigma:
            good = report.chance_limit(len(minimum.residuals))
        if minimum.misfit <= max(good, minimum.noise):
            return 0
        scatters = not self._absolute_sigma and is_scatter(minimum.residuals)
        return starts_for(minimum, is_poor=self.is_poor(minimum), scatters=scatters)

    def report(
        self, best: Simulation, columns: Columns, minimum: Minimum | None, fault: str | None
    ) -> dict[str, Any]:
        """Return the entry ``fit`` of the summary, with the residuals as a curve beside zeros."""
        count, misfit = len(best.values), sum_of_squares(np.array(best.values))
        fit: dict[str, Any] = {"standard_errors": {}, "correlations": []}
        warnings = []
        if self._absolute_sigma and misfit > report.chance_limit(count):
            warnings.append(report.miss_text("the measurement", misfit, count))
        if minimum is not None and minimum.jacobian is not None:
            unknown = [] if self._absolute_sigma else [np.ones(count, bool)]
            errors, units = report.parameter_errors(columns, minimum, unknown)
            fit = report.error_entries(columns, errors, errors.errors * units)
            warnings += report.doubts(columns, errors, minimum)
        curve = {
            "rms": math.sqrt(misfit / count), "abscissa": "index", "x": [*range(count)],
            "labels": None, "measured": [0.0] * count, "uncertainty": None,
            "simulated": best.values,
        }  # fmt: skip
        return fit | {
            "warnings": [*map(_for_functions, [*warnings, fault] if fault else warnings)],
            "fault": fault and _for_functions(fault),
            "quantities": {"residuals": curve},
        }


def _spread(values: Rows) -> float:
    return sum_of_squares(values - values.mean())


def _for_functions(text: str) -> str:
    for old, new in _REMEDIES.items():
        text = text.replace(old, new)
    return text
