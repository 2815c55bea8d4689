"""SciPy's `constr` and `maxcv` of the best point, without running the constraints if possible.

A constraint may be a simulation. The search keeps only the sum of its excesses, which tells them
all if it is zero or has one term.
"""

import logging
from functools import partial
from typing import Any

import numpy as np

from paropt_hpc.errors import EvaluationError
from paropt_hpc.metaheuristics.objectives.evaluation_number import named
from paropt_hpc.metaheuristics.progress import Outcome, Snapshot
from paropt_hpc.metaheuristics.scipy_api.user_function import UserFunction
from paropt_hpc.metaheuristics.space import Rows

_log = logging.getLogger(__name__)


class BestExcesses:
    """Returns by how much the best point violates each constraint; nothing for a front. Local."""

    def __init__(self, function: UserFunction) -> None:
        self._function = function
        self._row = b""
        self._excesses: list[Rows] = []

    def __call__(self, found: Outcome | Snapshot) -> list[Rows]:
        """Return by how much the best point exceeds each constraint."""
        constraints, violation = self._function.constraints, float(found.best_violation)
        if not constraints or found.front is not None or found.best_x is None:
            return []
        if constraints.sizes and (not violation or sum(constraints.sizes) == 1):
            return [np.full(size, violation) for size in constraints.sizes]
        if found.best_x.tobytes() != self._row:
            self._excesses = self._computed(found.best_x, violation)
            self._row = found.best_x.tobytes()
        return [one.copy() if violation else np.zeros_like(one) for one in self._excesses]

    def _computed(self, row: Rows, violation: float) -> list[Rows]:
        function = self._function
        try:
            with named("check"):
                return function.with_retries(partial(function.excesses, row))
        except EvaluationError as error:
            if violation:
                _log.warning("a constraint has failed at the best point (%s); maxcv is NaN", error)
        constraints = function.constraints
        sizes = constraints.sizes or [np.broadcast(one.lb, one.ub).size for one in constraints.each]
        return [np.full(size, np.nan) for size in sizes]


def constraint_fields(excesses: list[Rows]) -> dict[str, Any]:
    """Return the entries of a result for these excesses."""
    if not excesses:
        return {}
    worst = float(np.concatenate(excesses).max(initial=0))
    return {"constr": excesses, "constr_violation": worst, "maxcv": worst}
