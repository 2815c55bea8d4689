"""Constraints: a sort key for each point, which ranks feasible and infeasible points together.

The violation of a point is the total over all constraints, 0 for a feasible point. Algorithms
compare *keys*; without violations the keys are the values.
"""

import math
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.space import Rows

_INFEASIBLE = 1e300  # above all values of objectives


class Constraints(Protocol):
    """Converts values and violations to keys."""

    def key(self, f: Rows, violation: Rows | None) -> Rows:
        """Return keys: the smaller, the better; infinite where the evaluation failed."""
        ...

    def adapt(self, f: Rows, violation: Rows | None) -> None:
        """Adapt the parameters to the results of a generation."""
        ...

    def state_dict(self) -> dict[str, Any]:
        """Return the adapted parameters."""
        ...

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the adapted parameters."""
        ...


class FeasibilityRules:
    """Ranks feasible points first, by value, then infeasible ones by violation.

    K. Deb, "An efficient constraint handling method for genetic algorithms", Computer Methods in
    Applied Mechanics and Engineering 186, 2000. The paper adds the worst feasible value to the
    violation. Here the keys of infeasible points start at 1e300 instead, so that keys of different
    generations are comparable.
    """

    def key(self, f: Rows, violation: Rows | None) -> Rows:
        """Return keys: the smaller, the better; infinite where the evaluation failed."""
        if violation is None:
            return f
        with np.errstate(divide="ignore"):
            # In (0, 1) and monotone over the whole range of float64.
            place = (np.log2(violation) + 1080) / 2160
        infeasible = np.where(violation == math.inf, 1e301, _INFEASIBLE * (1 + place))
        return np.where(np.isfinite(f), np.where(violation > 0, infeasible, f), math.inf)

    def adapt(self, f: Rows, violation: Rows | None) -> None:
        """Do nothing: the rules are fixed."""

    def state_dict(self) -> dict[str, Any]:
        """Return an empty state."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Do nothing: the state is empty."""


class AdaptivePenalty:
    """Adds weight times violation to the value; the weight adapts to the share of feasible points.

    A. B. Hadj-Alouane and J. C. Bean, "A genetic algorithm for the multiple-choice integer
    program", Operations Research 45, 1997: the weight is divided by `shrink` when the best point of
    each of the last `memory` generations was feasible, multiplied by `grow` when none was.

    Parameters
    ----------
    weight : float, optional
        Initial weight, above 0. Default: the spread of the values over the median violation, in the
        first generation with an infeasible point, so that the units of neither matter.
    memory : int
        Number of generations considered; at least 1.
    grow, shrink : float
        Factors above 1; different ones, so that the weight does not cycle.
    """

    @whole_numbers
    def __init__(
        self,
        weight: float | None = None,
        *,
        memory: int = 5,
        grow: float = 2.0,
        shrink: float = 1.5,
    ) -> None:
        self._unit = 0.0 if weight is None else 1.0  # of the weight; zero: not known yet
        weight = 1.0 if weight is None else weight
        if not (weight > 0 and memory >= 1 and grow > 1 and shrink > 1 and grow != shrink):
            raise ConfigError(
                "an adaptive penalty needs weight > 0, memory >= 1, grow > 1, shrink > 1 and "
                f"grow != shrink, got {weight}, {memory}, {grow}, {shrink}"
            )
        self.weight = float(weight)
        self.memory = memory
        self.grow = grow
        self.shrink = shrink
        self._recent: list[bool] = []  # whether the best point of each generation was feasible

    def key(self, f: Rows, violation: Rows | None) -> Rows:
        """Return keys: the smaller, the better; infinite where the evaluation failed."""
        return f if violation is None else f + self.weight * violation

    def adapt(self, f: Rows, violation: Rows | None) -> None:
        """Adapt the parameters to the results of a generation."""
        if violation is None or len(f) == 0:
            return
        if not self._unit:
            self._unit = _balancing_weight(f, violation)
            self.weight = self._unit or self.weight
            return
        self._recent.append(bool(violation[int(self.key(f, violation).argmin())] == 0))
        if len(self._recent) < self.memory:
            return
        if all(self._recent):
            self.weight = max(self.weight / self.shrink, 1e-12 * self._unit)
        elif not any(self._recent):
            self.weight = min(self.weight * self.grow, 1e12 * self._unit)
        del self._recent[0]

    def state_dict(self) -> dict[str, Any]:
        """Return the adapted parameters."""
        return {"weight": self.weight, "unit": self._unit, "recent": list(self._recent)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the adapted parameters."""
        self.weight = float(state["weight"])
        self._unit = float(state.get("unit", 1.0))
        self._recent = [bool(value) for value in state["recent"]]


def _balancing_weight(f: Rows, violation: Rows) -> float:
    """Return the weight that makes violations as large as differences of values; 0 if unknown."""
    succeeded = np.isfinite(f)
    violated = violation[succeeded & (violation > 0) & (violation < math.inf)]
    if not violated.size:
        return 0.0
    values = f[succeeded]
    middle = np.median(values)
    spread = np.median(np.abs(values - middle)) or np.ptp(values) or abs(middle)
    return float(spread / np.median(violated))


def worth_migrating(f: Rows, violation: Rows | None) -> Rows:
    """Return a copy of values, infinite for infeasible points, which must not migrate."""
    return f.copy() if violation is None else np.where(violation > 0, math.inf, f)


def total_violation(
    inequalities: NDArray[Any] | None = None,
    equalities: NDArray[Any] | None = None,
    tolerance: float = 1e-4,
) -> Rows:
    """Return the total constraint violation of each point.

    Parameters
    ----------
    inequalities : ndarray, shape (m, p), optional
        Satisfied where at most 0.
    equalities : ndarray, shape (m, q), optional
        Satisfied where within `tolerance` of 0.
    tolerance : float
        At least 0.

    Returns
    -------
    ndarray, shape (m,), float64
        The sum of the excesses; infinite where one is NaN.
    """
    excess = []
    if inequalities is not None:
        excess.append(np.asarray(inequalities, np.float64))
    if equalities is not None:
        excess.append(np.abs(np.asarray(equalities, np.float64)) - tolerance)
    if not excess:
        raise ValueError("total_violation needs inequalities or equalities")
    total = np.maximum(np.concatenate(excess, axis=1), 0).sum(axis=1)
    return np.where(np.isnan(total), math.inf, total)
