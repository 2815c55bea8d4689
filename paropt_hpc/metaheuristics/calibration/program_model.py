"""A program whose output is compared with measurements, as the `Model` of a calibration."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from paropt_hpc.metaheuristics.calibration.confirmations import is_scatter, starts_for
from paropt_hpc.metaheuristics.calibration.levenberg_marquardt import Minimum
from paropt_hpc.metaheuristics.calibration.model import Simulation, Task
from paropt_hpc.metaheuristics.calibration.report import chance_limit, fit_report
from paropt_hpc.metaheuristics.history.record import Columns
from paropt_hpc.metaheuristics.objectives.evaluation import Scalar
from paropt_hpc.metaheuristics.objectives.evaluation_number import numbered
from paropt_hpc.metaheuristics.objectives.programs.misfit import Measurements, Quantity
from paropt_hpc.metaheuristics.objectives.programs.program import Program
from paropt_hpc.metaheuristics.objectives.timeouts import allowed_seconds
from paropt_hpc.metaheuristics.space import Rows


class _Simulator:
    """A program as a function of a `Scalar`, which returns all simulated values in one row."""

    def __init__(self, program: Program) -> None:
        self._program, self.close = program, program.close

    def __call__(self, row: Rows) -> Any:
        values, extras = self._program.simulate_with_errors(row)
        return {"value": values.ravel(), **extras}


class ProgramModel:
    """The `Model` of an objective whose function is a `Program` with measurements."""

    precision = 0.0  # its printed digits tell
    at_once = 1
    patience = math.inf

    def __init__(self, objective: Scalar) -> None:
        program = objective.function
        assert isinstance(program, Program)
        assert program.measurements is not None
        self._measurements: Measurements = program.measurements
        self._objective = Scalar(
            _Simulator(program),
            outputs=3 * len(self._measurements.values),
            retries=objective.retries,
            threads=objective.threads,
        )
        self.seconds_allowed = allowed_seconds(objective)
        self._good = self._allowance = self._poor = 0.0  # misfits
        for measured, _, _, part in self._measurements.quantities:
            count, weights = len(measured.y), self._measurements.uncertainties[part] ** -2
            # The assumed uncertainty of 1 % may be far too large.
            self._good += 0.1 * count if measured.uncertainty is None else chance_limit(count)
            is_curve = measured.x is not None and count > 1
            if is_curve and measured.uncertainty is None:
                self._allowance += 3**2 * count  # 3 % of its spread
            level = np.average(measured.y, weights=weights) if is_curve else 0.0
            self._poor += 0.1 * float(weights @ np.square(measured.y - level))

    def simulate(self, tasks: Sequence[Task], observe: Callable[[Simulation], bool]) -> None:
        """Run the program, on a single rank in the threads of the objective."""

        def take(i: int, values: Rows, status: int, cause: str, seconds: float, *own: Any) -> bool:
            simulation = Simulation(*tasks[i], [], int(status), cause, seconds)
            simulation = simulation._replace(extras=own[0] if own else None)
            return observe(simulation if status else self._with_values(simulation, values))

        self._objective.observer = take
        with numbered([number for number, _ in tasks]):
            self._objective(np.array([row for _, row in tasks]))

    def _with_values(self, simulation: Simulation, outputs: Rows) -> Simulation:
        values, resolution, bias = outputs.reshape(3, -1)
        errors = resolution / self._measurements.uncertainties
        parts = [errors[one.part] for one in self._measurements.quantities]
        return simulation._replace(
            values=values.tolist(),
            rounding=[math.hypot(*part) / math.sqrt(12 * len(part)) for part in parts],
            bias=[float(f"{one:.3g}") for one in bias] if bias.any() else [],
        )

    def counts(self, total: int) -> list[int]:
        """Return how many values each quantity has."""
        return [len(one.measured.y) for one in self._measurements.quantities]

    def residuals(self, values: Rows) -> Rows:
        """Return the residuals of simulated values."""
        return self._measurements.residuals(values)

    def is_poor(self, minimum: Minimum) -> bool:
        """Return whether a minimum leaves a tenth of the variance unexplained."""
        return minimum.misfit > self._poor

    def needed(self, minimum: Minimum, is_guessed: bool) -> int:
        """Return the number of starts for a minimum."""
        if minimum.misfit <= self._good + is_guessed * self._allowance:
            return 0
        quantities = self._measurements.quantities
        scatters = all(_scatters(one, minimum.residuals[one.part]) for one in quantities)
        return starts_for(minimum, is_poor=self.is_poor(minimum), scatters=scatters)

    def report(
        self, best: Simulation, columns: Columns, minimum: Minimum | None, fault: str | None
    ) -> dict[str, Any]:
        """Return the entry ``fit`` of the summary."""
        return fit_report(self._measurements, best, columns, minimum, fault)


def _scatters(quantity: Quantity, residuals: Rows) -> bool:
    x, uncertainty = quantity.measured.x, quantity.measured.uncertainty
    is_curve = x is not None and uncertainty is None
    return is_curve and is_scatter(residuals[np.argsort(np.asarray(x), kind="stable")])
