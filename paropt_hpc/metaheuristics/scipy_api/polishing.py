"""Polishes the best point of `minimize` by a local method of SciPy, as its own search does."""

import json
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.metaheuristics.progress import Outcome
from paropt_hpc.metaheuristics.scipy_api.user_function import UserFunction
from paropt_hpc.metaheuristics.space import Rows

__all__ = ["polished"]

_WEEK = 7 * 86400.0  # seconds that the other ranks wait
_MARGIN = 1e-10  # relative, for bounds above 1


class _Ended(Exception):
    """The budget is spent, or the function has failed."""


def polished(
    outcome: Outcome,
    function: UserFunction,
    method: Callable[..., Any] | None,
    comm: Communicator,
    *,
    calls: float,
    sign: float,
    seconds: float = math.inf,
) -> Outcome:
    """Return an outcome with the best feasible point that at most `calls` find; collective.

    `method` is called like `scipy.optimize.minimize`, on rank 0. `sign` is -1 for a maximum.
    """
    found = None
    with comm.patience(_WEEK), comm.raise_on_all_ranks():
        if comm.rank == 0:
            found = _Polish(function, outcome, calls, sign, seconds).run(method)
    count, row, value, violation = json.loads(comm.gather_texts(json.dumps(found))[0])
    return replace(
        outcome, evaluations=outcome.evaluations + count,
        best_x=np.array(row), best_f=sign * value, best_violation=violation,
    )  # fmt: skip


def _tightened(lower: Any, upper: Any) -> tuple[Rows, Rows]:
    """Return narrower bounds of a constraint: a local method may end just outside of them."""
    ends = np.array(np.broadcast_arrays(lower, upper), np.float64)
    sizes = np.maximum(1, np.abs(np.where(np.isfinite(ends), ends, 0)))
    margins = np.minimum(_MARGIN * sizes, (ends[1] - ends[0]) / 4)
    return ends[0] + margins[0], ends[1] - margins[1]


class _Polish:
    """Follows the calls of a local method, which works on the vectors of the function."""

    def __init__(
        self, function: UserFunction, outcome: Outcome, calls: float, sign: float, seconds: float
    ) -> None:
        assert outcome.best_x is not None
        self._function, self._space = function, function.space
        self._calls, self._count, self._sign = calls, 0, sign
        self._deadline = time.monotonic() + seconds
        self._best = outcome.best_violation, sign * outcome.best_f, outcome.best_x.tolist()
        self._start = self._space.vectors(outcome.best_x)
        ends = self._space.vectors(np.array([self._space.lower, self._space.upper]))
        fixed, _ = self._space._fixed_numbers
        self._searched = np.insert(np.ones(self._space.dimension, bool), fixed, False)
        real = self._searched.copy()
        real[self._searched] = np.isinf(self._space.levels)
        self._ends = np.where(real, ends, self._start)

    def run(self, method: Callable[..., Any] | None) -> tuple[int, list[float], float, float]:
        """Return the number of calls, and row, value and violation of the best point."""
        from scipy.optimize import Bounds, minimize

        constraints = [*map(self._on_vectors, self._function.constraints.each)]
        keys = {"bounds": Bounds(*self._ends), "constraints": constraints}
        if method is None:
            method = minimize
            keys |= {"method": "SLSQP" if constraints else "L-BFGS-B", "tol": 1e-12}
        with suppress(_Ended):
            if (self._ends[0] < self._ends[1]).any():
                method(self._value, self._start, **keys)
        violation, value, row = self._best
        return self._count, row, value, violation

    def _row(self, vector: Rows) -> Rows:
        return self._space.rows_of(np.clip(vector, *self._ends)[self._searched])

    def _on_vectors(self, constraint: Any) -> Any:
        """Return a constraint in a form that SciPy's local methods take."""
        from scipy.optimize import LinearConstraint, NonlinearConstraint

        (lower, upper), function = _tightened(constraint.lb, constraint.ub), self._function
        if not hasattr(constraint, "fun"):
            return LinearConstraint(
                getattr(constraint, "A", np.eye(len(self._start))), lower, upper
            )

        def g(vector: Rows) -> Rows:
            return np.ravel(constraint.fun(function.argument(self._row(vector))))

        return NonlinearConstraint(g, lower, upper)

    def _value(self, vector: Rows) -> float:
        if self._count >= self._calls or time.monotonic() > self._deadline:
            raise _Ended
        self._count += 1
        row = self._row(vector)
        try:
            value = self._sign * np.asarray(self._function.value(row), np.float64).item()
        except Exception:
            raise _Ended from None
        if not math.isfinite(value):
            raise _Ended
        violation = float(sum(excess.sum() for excess in self._function.excesses(row)))
        if violation == 0:
            self._best = min(self._best, (violation, value, row.tolist()))
        return value
