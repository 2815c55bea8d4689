"""SciPy's `LinearConstraint`, `NonlinearConstraint` and `Bounds` as one violation."""

import time
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.space import Rows, Space

_EQUAL = 1e-6  # no search hits an equality exactly; relative, for bounds above 1


class SciPyConstraints:
    """Some constraints ``lb <= g(x) <= ub``.

    Parameters
    ----------
    given : constraint or sequence of them
    space : Space

    Attributes
    ----------
    sizes : list of int
        The components of each constraint; empty until they have been evaluated.
    seconds, calls
        Of the evaluations in this process.
    """

    def __init__(self, given: Any, space: Space) -> None:
        self.sizes: list[int] = []
        self.seconds = 0.0
        self.calls = 0
        self._ends: dict[tuple[int, int], tuple[Rows, Rows, Rows]] = {}  # by index and components
        single = hasattr(given, "lb") or isinstance(given, dict) or not np.iterable(given)
        self.each = [] if given is None else [given] if single else list(given)
        for one in self.each:
            if not (hasattr(one, "lb") and hasattr(one, "ub")):
                raise ConfigError(
                    "constraints must be LinearConstraint, NonlinearConstraint or Bounds of "
                    f"scipy.optimize, got {one!r}; g(x) >= 0 is NonlinearConstraint(g, 0, np.inf)"
                )
            if hasattr(one, "A") and one.A.shape[-1] != (size := len(space.vectors(space.lower))):
                raise ConfigError(
                    f"a LinearConstraint needs a column for each of {size} variables, "
                    f"got A of shape {one.A.shape}"
                )
            if not np.all(np.less_equal(one.lb, one.ub)):
                raise ConfigError(f"a constraint needs lb <= ub, got {one.lb} and {one.ub}")

    def __bool__(self) -> bool:
        return bool(self.each)

    @property
    def has_equalities(self) -> bool:
        """Whether any lower bound equals its upper one."""
        return any(np.equal(one.lb, one.ub).any() for one in self.each)

    @property
    def linear(self) -> list[Any]:
        """Those that need no call of the user's code."""
        return [one for one in self.each if not hasattr(one, "fun")]

    def rejects(self, vectors: Rows) -> NDArray[np.bool_]:
        """Return which vectors, shape (m, n), violate a linear constraint."""
        linear = ((i, one) for i, one in enumerate(self.each) if not hasattr(one, "fun"))
        excesses = [self._excess(i, _linear(one, vectors.T), vectors.T) for i, one in linear]
        return np.asarray(np.hstack(excesses).any(axis=1))

    @property
    def facts(self) -> list[Any]:
        """The numbers that define the constraints."""
        return [[np.asarray(one.lb), np.asarray(one.ub), getattr(one, "A", 0)] for one in self.each]

    def excesses(self, call: Callable[[int], Any], vector: Rows) -> list[Rows]:
        """Return by how much each component of each constraint is violated.

        Parameters
        ----------
        call : callable
            Returns the value of the nonlinear constraint with this index.
        vector : ndarray, shape (n,), or (n, m) for m points at once
        """
        begun = time.perf_counter()
        excesses = [
            self._excess(
                index, call(index) if hasattr(one, "fun") else _linear(one, vector), vector
            )
            for index, one in enumerate(self.each)
        ]
        self.sizes = [one.shape[-1] for one in excesses]
        self.seconds += time.perf_counter() - begun
        self.calls += 1
        return excesses

    def _excess(self, index: int, value: Any, vector: Rows) -> Rows:
        """Return by how much a constraint's value at one or several points is outside its ends."""
        g = np.asarray(value, np.float64).reshape(-1, *vector.shape[1:]).T
        if (key := (index, g.shape[-1])) not in self._ends:
            one = self.each[index]
            lower, upper = (np.broadcast_to(end, g.shape[-1]) for end in (one.lb, one.ub))
            slack = np.where(lower == upper, _EQUAL * np.maximum(1, np.abs(upper)), 0)
            self._ends[key] = lower, upper, slack
        lower, upper, slack = self._ends[key]
        with np.errstate(invalid="ignore"):
            excess: Rows = np.fmax(lower - g, g - upper)
        excess[excess <= slack] = 0
        return excess


def _linear(constraint: Any, vector: Rows) -> Any:
    return constraint.A @ vector if hasattr(constraint, "A") else vector
