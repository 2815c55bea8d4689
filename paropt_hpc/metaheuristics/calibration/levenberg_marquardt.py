"""The way from one start down to a minimum within bounds, by Levenberg and Marquardt's method.

Its trust region is that of J. J. Moré, "The Levenberg-Marquardt algorithm: implementation and
theory", 1978. A step that disappoints shows how the residuals bend, and is corrected for that at
the cost of one evaluation, not of a Jacobian: M. K. Transtrum and J. P. Sethna, "Improvements to
the Levenberg-Marquardt algorithm for nonlinear least-squares minimization", 2012. SciPy's solver
has no such correction, and within bounds it creeps along curved valleys.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from dataclasses import dataclass

import numpy as np

from paropt_hpc.metaheuristics.calibration.jacobian import ROUGH, Differences, Jacobian
from paropt_hpc.metaheuristics.calibration.residuals import BudgetSpent, Residuals
from paropt_hpc.metaheuristics.space import Rows

_BISECTIONS = 10  # of the logarithm of the damping
_DECADES = 16  # below the largest damping, in which it is sought

_GAIN = 1e-6  # share of the misfit below which a further step is not worth its evaluations ...
_DIGITS = 1e-5  # ... unless it moves a variable by this share of its size
_AROUND = 0.1  # share of each variable within which a stationary point has no way downhill
_SHORT = 1e-3  # share of each variable above which no step that fails is a stall
_STALLS = 2  # steps that fail although they are short, or promise less than the noise
_CORRECTIONS = 2  # of one step
_POOR, _GOOD = 0.25, 0.75  # shares of the promised gain at which the trust region shrinks and grows
_HOPELESS = 1e-3  # share of the lead of a rival below which a gain is not worth its evaluations
_NEARLY = 0.5  # share of the misfit up to which a promised gain tells where the descent will end
_INSIDE = 0.9  # share of the way to a far bound that one step may take


class LinearModel:
    """Residuals ``r + matrix @ step``, of shape (n, k), for ``low <= step <= high`` around 0."""

    def __init__(self, matrix: Rows, r: Rows, low: Rows, high: Rows) -> None:
        self._matrix, self._r, self._low, self._high = matrix, r, low, high
        self._q, self._triangle = np.linalg.qr(matrix)

    def residuals(self, step: Rows) -> Rows:
        """Return the residuals after a step."""
        return self._r + self._matrix @ step

    def through(self, step: Rows, found: Rows) -> "LinearModel":
        """Return the model with the same slopes that has the residuals `found` after a step."""
        moved = copy(self)
        moved._r = found - self._matrix @ step
        return moved

    def gain(self, step: Rows) -> float:
        """Return by how much a step lowers the sum of the squared residuals."""
        change = self._matrix @ step
        return float(-change @ (2 * self._r + change))

    def step(self, damping: Rows | float = 0.0) -> Rows:
        """Return the step with the least ``|r + matrix @ step|^2 + |damping * step|^2``."""
        from scipy.optimize import lsq_linear

        count = len(self._low)
        wanted = np.append(-self._q.T @ self._r, np.zeros(count))
        matrix = np.vstack([self._triangle, damping * np.eye(count)])
        # The solver's tolerances are absolute.
        size, step = np.linalg.norm(wanted), np.zeros(count)
        with np.errstate(all="ignore"):
            scales = np.linalg.norm(matrix, axis=0) / size
            free = self._low * scales < self._high * scales
        if size and free.any():
            ends = [end[free] * scales[free] for end in (self._low, self._high)]
            found = lsq_linear(matrix[:, free] / scales[free] / size, wanted / size, ends, "bvls")
            step[free] = found.x / scales[free]
        return step

    def damping(self, radius: float, units: Rows) -> Rows:
        """Return the least damping with which the step is about as short as a radius, in units."""
        if np.linalg.norm(self.step() / units) <= radius:
            return np.zeros(len(units))
        slope = np.linalg.norm(self._r @ self._matrix * units)
        enough = math.sqrt(slope / radius)
        little = enough / 10.0**_DECADES
        for _ in range(_BISECTIONS):
            middle = math.sqrt(little) * math.sqrt(enough)
            if np.linalg.norm(self.step(middle / units) / units) <= radius:
                enough = middle
            else:
                little = middle
        return enough / units


@dataclass
class Minimum:
    """Where a refinement has come to."""

    row: Rows
    residuals: Rows
    #: at `row` or the point before it; None if the budget has allowed none
    jacobian: Jacobian | None = None
    #: whether the descent has ended by itself, not by the budget
    has_ended: bool = False
    #: whether it has ended at a stationary point
    converged: bool = False
    #: whether the program has failed on the way downhill from here
    is_blocked: bool = False

    @property
    def misfit(self) -> float:
        """The sum of the squared residuals; NaN if the start has failed."""
        return float(self.residuals @ self.residuals)

    @property
    def is_sharp(self) -> bool:
        """Whether no variables offset each other, so that it lies in no endless valley."""
        return self.jacobian is not None and not self.jacobian.is_singular

    @property
    def noise(self) -> float:
        """By how much the noise of the program changes the misfit from point to point."""
        noise = 0.0 if self.jacobian is None else self.jacobian.noise
        return noise * (2 * math.sqrt(self.misfit / len(self.residuals)) + noise)


class LevenbergMarquardt:
    """Moves a minimum downhill, and judges where it ends."""

    def __init__(self, residuals: Residuals, differences: Differences, minimum: Minimum) -> None:
        self._residuals, self._differences, self._minimum = residuals, differences, minimum
        self._columns, space = differences.columns, residuals.space
        self._ends = np.array([space.lower, space.upper])[:, self._columns]
        self._far = 2 * (1 - _INSIDE) ** 2 * np.abs(self._ends - minimum.row[self._columns])
        self._failure: Rows | None = None  # the latest step that has failed
        self._ranges = self._ends[1] - self._ends[0]
        self._radius, self._stalls = 1.0, 0  # the radius is in ranges

    def run(self, rival: float, is_known: Callable[[Minimum], bool]) -> Minimum | None:
        """Descend; raises `BudgetSpent`.

        Above the misfit of a `rival` it ends sooner, and returns the goal of its next step if that
        `is_known`.
        """
        minimum, differences = self._minimum, self._differences
        minimum.has_ended = minimum.converged = False
        while not self._residuals.has_reached_target:
            minimum.jacobian = differences.forward(minimum.row, minimum.residuals)
            model = self._model(minimum.jacobian.matrix)
            step = model.step()
            gain = model.gain(step)
            is_short = (np.abs(step) <= _DIGITS * differences.sizes(minimum.row)).all()
            least = (_GAIN if is_short else _GAIN**2) * minimum.misfit
            if gain <= max(least, 0.01 * minimum.noise):
                break
            goal = Minimum(self._moved(minimum.row, step), model.residuals(step), has_ended=True)
            if goal.misfit >= rival and gain <= _NEARLY * minimum.misfit and is_known(goal):
                return goal
            if gain <= _HOPELESS * (minimum.misfit - rival):
                break
            if not self._advance(minimum.jacobian.matrix):
                break
        minimum.has_ended = True
        return None

    def _moved(self, start: Rows, step: Rows) -> Rows:
        row = start.copy()
        row[self._columns] += step
        return self._residuals.space.clip(row)

    def _model(self, matrix: Rows, reach: Rows | float = np.inf) -> LinearModel:
        room = np.clip(self._ends - self._minimum.row[self._columns], -reach, reach)
        return LinearModel(matrix, self._minimum.residuals, *room)

    def _advance(self, matrix: Rows) -> bool:
        """Try ever shorter steps until one leads downhill; return whether one has."""
        minimum, row, misfit = self._minimum, self._minimum.row, self._minimum.misfit
        sizes, room = self._differences.sizes(row), self._ends - row[self._columns]
        # At a bound such as 0 a model often fails, or some variables lose their effect.
        room = np.where(np.abs(room) > self._far, _INSIDE * room, room)
        model = LinearModel(matrix, minimum.residuals, *room)
        while minimum.row is row and self._stalls < _STALLS:
            damping = model.damping(self._radius, self._ranges)
            step = model.step(damping)
            if not (promised := model.gain(step)) > 0:
                break
            self._follow(model, damping, step)
            if misfit - minimum.misfit < _POOR * promised:
                self._radius = self._length(step) / 3
            elif misfit - minimum.misfit > _GOOD * promised:
                self._radius = max(self._radius, 2 * self._length(step))
            if minimum.row is row:
                short = _SHORT * sizes if minimum.is_blocked else self._differences.steps(row)
                is_short = (np.abs(step) <= np.minimum(short, _SHORT * sizes)).all()
                self._stalls += bool(is_short or promised < minimum.noise)
        return minimum.row is not row

    def _follow(self, model: LinearModel, damping: Rows, step: Rows) -> None:
        """Try a step, and while it falls short of its promise, its corrections for the bend."""
        minimum, row, misfit = self._minimum, self._minimum.row, self._minimum.misfit
        promised, taken, found = model.gain(step), step, self._try(row, step)
        for _ in range(_CORRECTIONS if promised > minimum.noise else 0):
            gained = misfit - minimum.misfit
            if gained >= _GOOD * promised or not found @ found < math.inf:
                return
            bent = model.through(taken, found)
            taken = bent.step(damping)
            hoped = misfit - np.square(bent.residuals(taken)).sum()
            is_worth_it = hoped >= max(promised / 2, gained + promised / 5)
            if not is_worth_it or self._length(taken - step) > self._length(step) / 2:
                return
            found = self._try(row, taken)

    def _length(self, step: Rows) -> float:
        return float(np.linalg.norm(step / self._ranges))

    def _try(self, start: Rows, step: Rows) -> Rows:
        """Return the residuals after a step, and move the minimum there if it is lower."""
        if self._residuals.left <= len(self._columns):  # too few for the Jacobian there
            raise BudgetSpent
        minimum, row = self._minimum, self._moved(start, step)
        (r,) = self._residuals(row[None])
        if np.isnan(r).any():
            self._failure = row
        elif r @ r < minimum.misfit:
            minimum.row, minimum.residuals = row, r
        if self._failure is not None:
            distances = np.abs(self._failure - minimum.row)[self._columns]
            minimum.is_blocked = bool(
                (distances <= _AROUND * self._differences.sizes(minimum.row)).all()
            )
        return r

    def settle(self) -> bool:
        """Judge the minimum by a precise Jacobian; return whether another descent is needless."""
        minimum, differences = self._minimum, self._differences
        jacobian, was_rough = minimum.jacobian, False
        with suppress(BudgetSpent):
            jacobian, was_rough = differences.central(minimum.row, minimum.residuals)
            if jacobian.is_singular or jacobian.relative_error.max() > ROUGH:
                jacobian = differences.checked(minimum.row, minimum.residuals, jacobian)
        if jacobian is None:
            return True
        minimum.jacobian = jacobian
        minimum.is_blocked |= jacobian.has_gaps
        minimum.converged = not jacobian.has_gaps and self._is_stationary(jacobian)
        if minimum.converged and not jacobian.is_singular:
            return not was_rough
        return not (
            differences.use_central_differences(has_stalled=not minimum.converged) or was_rough
        )

    def _is_stationary(self, jacobian: Jacobian) -> bool:
        """Return whether there is no way downhill that the data and the program can resolve."""
        minimum, (u, singular, vt, lengths) = self._minimum, jacobian.resolved()

        def gain(reach: Rows) -> float:
            model = self._model((u * singular) @ vt * lengths, reach)
            return model.gain(model.step())

        left = gain(_AROUND * self._differences.sizes(minimum.row))
        variance = minimum.misfit / len(minimum.residuals)  # the gain of one standard error
        if minimum.is_blocked:
            return left <= 0.1**2 * variance + minimum.noise
        left -= gain(self._differences.nearby(minimum.row))
        return left <= 0.5**2 * variance + 4 * minimum.noise
