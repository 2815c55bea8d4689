"""What objectives and their results tell an `AdaptiveTimeout` about the length of evaluations."""

from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.metaheuristics.objectives.evaluation import Results

#: seconds of an evaluation that is saved at once, and between two writes of quicker ones
WRITE_AT_ONCE = 1.0


def allowed_seconds(objective: Any) -> float:
    """Return the time limit of one point, with all its attempts; 0 if there is none."""
    seconds = getattr(objective, "seconds_allowed", 0.0)
    return float(seconds) if isinstance(seconds, Real) else 0.0  # a proxy has every attribute


def feasible_successes(results: Results) -> NDArray[np.bool_]:
    """Return which rows have a value and meet the constraints."""
    succeeded: NDArray[np.bool_] = results.status == 0
    return succeeded if results.violation is None else succeeded & (results.violation <= 0)


def full_seconds(results: Results) -> float:
    """Return how long the rows would have taken if all were feasible successes; 0 if none is.

    A failure or an infeasible point may take microseconds where a simulation takes hours.
    """
    count = int(np.count_nonzero(feasible_successes(results)))
    return results.seconds * len(results.status) / count if count else 0.0
