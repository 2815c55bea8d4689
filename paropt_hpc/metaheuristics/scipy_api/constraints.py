"""SciPy's constraints as one violation, and the check for a search that an equality holds in place.

The first feasible points outrank all others, and a step from them is hardly ever feasible.
Polishing makes up for that, but only among the real variables of one objective without noise.
"""

import logging
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.progress import Outcome
from paropt_hpc.metaheuristics.settings.default_algorithm import Traits
from paropt_hpc.metaheuristics.space import Rows, Space

_EQUAL = 1e-6  # no search hits an equality exactly; relative, for bounds above 1

_log = logging.getLogger(__name__)
_KEPT = 10_000  # of the latest feasible points of a rank
_MOVE = 2  # variables that the smallest step along an equality changes
_MAX_UNMOVED = 0.25  # share of the discrete variables
_UNPOLISHED = (
    "a search hardly moves along an equality of real variables, and polishing needs one objective "
    "without noise, so the result may be poor; eliminate a variable instead, or normalize x in f"
)
_STUCK = "with an equality, the discrete variables are stuck at their first feasible values"


class SciPyConstraints:
    """One or several constraints ``lb <= g(x) <= ub``.

    `sizes` has the components of each, once they have been evaluated. `calls` counts the
    evaluations in this process.
    """

    def __init__(self, given: Any, space: Space) -> None:
        self.sizes: list[int] = []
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

        `call` returns the nonlinear constraint of an index at `vector`, shape (n,) or (n, m).
        """
        excesses = [
            self._excess(
                index, call(index) if hasattr(one, "fun") else _linear(one, vector), vector
            )
            for index, one in enumerate(self.each)
        ]
        self.sizes = [one.shape[-1] for one in excesses]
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


class FeasibleValues:
    """Notes the discrete values of feasible points, which show whether a search can move.

    One that can has tried the neighbors of its best point. One that meets the equality only by
    chance also finds many points, but they differ from each other in most variables.
    """

    def __init__(self, space: Space) -> None:
        self._space = space
        self._is_discrete = np.isfinite(space.levels)
        self._seen: OrderedDict[bytes, None] = OrderedDict()

    def add(self, rows: Rows) -> None:
        """Note feasible points of this rank."""
        for values in self._values(rows):
            self._seen[key := values.tobytes()] = None
            self._seen.move_to_end(key)
            if len(self._seen) > _KEPT:
                self._seen.popitem(last=False)

    def is_stuck(self, outcome: Outcome, comm: Communicator) -> bool:
        """Return whether an unsolved search has not moved along its equality; collective."""
        if outcome.reason in ("target", "exhausted"):
            return False
        best = outcome.best_x if outcome.front is None else outcome.front[0]
        if best is None or not outcome.is_feasible:
            return True
        moves = self._moves(np.atleast_2d(best))
        comm.allreduce(moves, "sum")
        return bool((moves == 0).sum() > round(_MAX_UNMOVED * len(moves)))

    def _moves(self, best: Rows) -> Rows:
        """Return for each discrete variable how many neighbors of the best points differ in it."""
        moves = np.zeros(self._is_discrete.sum())
        seen = np.frombuffer(b"".join(self._seen)).reshape(-1, len(moves))
        for values in self._values(best):
            differs = seen != values
            moves += differs[differs.sum(axis=1) <= _MOVE].sum(axis=0)
        return moves

    def _values(self, rows: Rows) -> Rows:
        return self._space.vectors(rows, fixed=False)[:, self._is_discrete].astype(np.float64)


def warn_of_equality(search: Traits) -> None:
    """Warn if an equality may have spoiled the result of a search."""
    if np.isinf(search.space.levels).any() and (search.has_front or search.objective.noisy):
        _log.warning(_UNPOLISHED)


def why_no_success(search: Traits) -> str | None:
    """Return why a search that `FeasibleValues.is_stuck` is no success, if it is none."""
    return (remedy := _remedy(search)) and f"{_STUCK}; {remedy}"


def _remedy(search: Traits) -> str | None:
    """Return what lets discrete variables leave the equality; None if the search does so."""
    if search.has_front:
        return "let f compute one variable from the others instead"
    method = "ga" if search.has_permutation else "box-cmaes"
    method = "shared-sa" if search.is_one_permutation else method
    if (search.algorithm.name, search.algorithm.constraints) == (method, "penalty"):
        return None
    return "remove asynchronous, and " * search.run.asynchronous + (
        f"set method={method!r} and options={{'constraints': 'penalty'}}, with which f also "
        "gets infeasible points"
    )
