"""What `minimize` does between two generations: SciPy's `callback`, `disp`, `tol` and `atol`."""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from inspect import signature
from typing import Any

import numpy as np

from paropt_hpc.metaheuristics.progress import Snapshot
from paropt_hpc.metaheuristics.scipy_api.constraint_results import BestExcesses, constraint_fields

_TOL = 0.01  # SciPy's default
_COLLAPSED = 1e-8  # share of the first spread; at a minimum of 0 no relative tolerance is met
_MIN_MEMBERS = 4  # the values of fewer chains of annealing meet by chance, and one has no spread
_CALM = 4  # times by which the recent gain of the best value must be below the tolerance
_FLAT = 1e-3  # share of their distance to the best value by which penalties may differ


@dataclass
class Callbacks:
    """The `Monitor` of `minimize`."""

    #: returns the intermediate result, as the user sees it
    describe: Callable[[Snapshot], Any]
    #: returns by how much its best point violates each constraint, which may take a simulation
    excesses: BestExcesses
    callback: Callable[..., Any] | None
    disp: bool
    tol: float | None
    atol: float | None
    #: whether to stop if the function returns another number of values than is assumed
    detects_outputs: bool = False
    #: whether `tol`, `atol` or `maxiter` asks for convergence, and no generation has shown it
    is_unconverged: bool = False
    _first_spread: float = math.inf
    #: how many of the best members the callback gets; None for all
    members: int | None = None
    #: returns how many real numbers a result of a wrong shape had; 0 if none had any
    returned_outputs: Callable[[], int] = int

    def __post_init__(self) -> None:
        if self.callback is not None and not callable(self.callback):
            raise TypeError(f"callback must be callable, got {type(self.callback).__name__}")
        self._takes_result = self._names_convergence = False
        if self.callback is None:
            return
        with suppress(TypeError, ValueError):  # it has no signature
            parameters = signature(self.callback).parameters
            self._takes_result = {*parameters} == {"intermediate_result"}
            second = [*parameters.values()][1:2]
            self._names_convergence = any(one.kind >= one.KEYWORD_ONLY for one in second)

    @property
    def has_tolerance(self) -> bool:
        """Whether a small spread of the values ends the search."""
        return self.tol is not None or self.atol is not None

    @property
    def is_active(self) -> bool:
        """Whether it needs further calls."""
        judges = self.has_tolerance or self.is_unconverged
        return self.callback is not None or self.disp or judges or self.detects_outputs

    def __call__(self, snapshot: Snapshot) -> str:
        """Return why the search should end; empty if it should go on."""
        if self.detects_outputs and snapshot.is_feasible:
            self.detects_outputs = False
        elif self.detects_outputs and snapshot.has_wrong_shapes and self.returned_outputs():
            return "shape"
        has_point = snapshot.best_x is not None or snapshot.is_feasible
        if not has_point or not self.is_active:
            return ""
        members = 2 if self.has_tolerance else _MIN_MEMBERS
        spread, size = _spread(snapshot, members)
        tol = _TOL if self.tol is None else self.tol
        if (self.callback is not None or self.disp) and self._reports(snapshot, tol, spread, size):
            return "callback"
        # The values of CMA-ES lie close together even while it moves along a valley.
        has_converged = max(spread, _CALM * snapshot.gain) <= (self.atol or 0) + tol * size
        is_first = self._first_spread == math.inf
        if is_first:
            self._first_spread = min(spread, _spread(snapshot._replace(judged=None), members)[0])
        has_collapsed = not is_first and spread <= _COLLAPSED * self._first_spread
        if self.tol is None and self.atol is None:
            self.is_unconverged &= is_first or not (has_converged or has_collapsed)
            return ""
        is_zero = not self.atol and abs(snapshot.best_f) <= _COLLAPSED * min(1, self._first_spread)
        self.is_unconverged &= not (has_converged or (has_collapsed and is_zero))
        return "convergence" if has_converged else ""

    def _reports(self, snapshot: Snapshot, tol: float, spread: float, size: float) -> bool:
        """Show the intermediate result to the user; return whether the callback asks to stop."""
        result, eps = self.describe(snapshot), float(np.finfo(float).eps)
        result["convergence"] = tol / (spread / (size + eps) + eps)
        if self._takes_result:
            result |= constraint_fields(self.excesses(snapshot))
        if self.disp:
            print(f"minimize step {result.nit}: f(x)= {result.fun}")
        return self._asks_to_stop(result)

    def _asks_to_stop(self, result: Any) -> bool:
        if self.callback is None:
            return False
        try:
            if self._takes_result:
                return bool(self.callback(intermediate_result=result))
            if self._names_convergence:
                return bool(self.callback(result.x, convergence=result.convergence))
            return bool(self.callback(result.x, result.convergence))
        except StopIteration:
            return True


def _spread(snapshot: Snapshot, members: int) -> tuple[float, float]:
    """Return deviation and size of a generation's values; infinite and 0 if they tell nothing."""
    values = np.array([math.inf]) if snapshot.population is None else snapshot.population[1]
    values = values if snapshot.judged is None else snapshot.judged
    if values.ndim != 1 or len(values) < members or not np.isfinite(values).all():
        return math.inf, 0.0
    mean = float(np.add.reduce(values)) / len(values)
    spread = math.sqrt(np.add.reduce((values - mean) ** 2) / len(values))
    distance = abs(mean - snapshot.best_f)
    are_penalties = spread < _FLAT * distance and not math.isclose(mean, snapshot.best_f)
    return (math.inf, 0.0) if are_penalties else (spread, abs(mean))
