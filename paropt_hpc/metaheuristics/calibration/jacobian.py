"""Jacobians by finite differences, for programs that print few digits and iterate to a tolerance.

The usual step of 1e-8 would see only their rounding. A step is best where the errors by noise and
by curvature are equal, at about the square root of the relative noise. The printed digits give a
lower limit of that noise, and two evaluations check it: J. J. Moré and S. M. Wild, "Estimating
derivatives of noisy simulations", ACM Trans. Math. Softw. 38, 2012. Steps also grow where the
output does not follow them smoothly.
"""

from contextlib import suppress
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.metaheuristics.calibration.residuals import BudgetSpent, Residuals
from paropt_hpc.metaheuristics.space import Rows, Space

Mask = NDArray[np.bool_]
_STEP = 1e-3  # of the size of a variable, while the noise is unknown
_LONG = 4e-3  # of its size, from which on a step goes to both sides
_LONGEST = 0.03  # of its size, whatever the noise
_PROBE = 3e-7  # of its size: too short for curvature, but a float32 follows it
_UNEVEN = 2.618  # ratio of two steps, whose rounding errors must not cancel
_MAX_STEP = 0.1  # of its range
_ZERO = 1e-12  # share of its range below which a value tells no size
ROUGH = 0.3  # relative error of a derivative that is worth a warning
_SMOOTH = 0.05  # share by which the slopes on both sides of a point may differ
_ERROR_RATIO = 12**0.5  # of a central difference's estimated error to its error by noise
_JUMP = 30  # ratio of the slopes on both sides that no curvature explains
_EXACT = 1e-8  # share of a slope that differences of doubles cannot resolve
_ONE_SIDED = 0.005  # the error that is assumed without a second slope


class Jacobian(NamedTuple):
    """The derivatives of the residuals by the real columns of a row."""

    #: shape (n, k)
    matrix: Rows
    #: shape (k,): the share by which two estimates of each column differ
    relative_error: Rows
    #: the length of the error of the residuals themselves
    noise: float = 0.0
    #: whether a column is unknown, since the program has failed on both sides
    has_gaps: bool = False

    @property
    def is_singular(self) -> bool:
        """Whether the errors hide a direction, although its variables have an effect."""
        return len(self.resolved()[1]) < min(int(self.matrix.any(axis=0).sum()), len(self.matrix))

    def resolved(self) -> tuple[Rows, Rows, Rows, Rows]:
        """Return the SVD of the columns at length 1, and their lengths.

        It lacks the directions whose effect is within the errors.
        """
        lengths = _lengths(self.matrix)
        lengths[lengths == 0] = 1
        u, singular, vt = np.linalg.svd(self.matrix / lengths, full_matrices=False)
        noise = np.linalg.norm(vt * np.minimum(self.relative_error, 0.1), axis=1) * 2 / _ERROR_RATIO
        seen = singular > np.maximum(noise, _EXACT)
        return u[:, seen], singular[seen], vt[seen], lengths


def real_columns(space: Space) -> NDArray[np.intp]:
    """Return the columns that have derivatives."""
    return np.flatnonzero(np.isinf(space.levels))


def has_scale(space: Space, scale: str) -> Mask:
    """Return for each column whether it is on the scale ``log`` or ``asinh``."""
    variables = space.variables.values()
    marks = [getattr(one, scale, False) for one in variables for _ in range(one.size or 1)]
    return np.array(marks, bool)


def _lengths(matrix: Rows) -> Rows:
    return np.linalg.norm(matrix, axis=0)


class Differences:
    """Computes Jacobians, and remembers the steps that the program needs."""

    def __init__(self, residuals: Residuals) -> None:
        space = residuals.space
        self._residuals, self._space, self.columns = residuals, space, real_columns(space)
        self._low, self._high = space.lower[self.columns], space.upper[self.columns]
        self._range = self._high - self._low
        self._log = has_scale(space, "log")[self.columns]
        self._least = np.zeros(len(self.columns))  # smaller steps have proved too small
        self._learned_at = np.zeros(len(self.columns))  # the size that the variable had then
        self._idle = np.zeros(len(self.columns), bool)  # no step has had an effect
        # Variables nearer to 0 take the steps of this size.
        self._usual = np.where((self._low < 0) & (self._high > 0), 1e-2, 1e-4) * self._range
        self._floor = self._usual
        self._shares = np.full(len(self.columns), _STEP)  # of the sizes, as the noise suggests
        self._excess: float | None = None  # of the measured noise over that of the printed digits
        self._shortest = 0.0  # share of the sizes
        self._is_careful = False  # whether all steps go to both sides
        self._rounding = np.array(np.nan)  # of each residual, near the latest point
        self._is_answered = np.zeros(len(self.columns), bool)  # by a probe near that point

    def begin(self, row: Rows) -> None:
        """Take the size of each variable from a start, since its bounds may be far too wide."""
        size = np.abs(row[self.columns])
        small = ~self._log & (size > _ZERO * self._range) & (size < self._usual)
        self._floor = np.where(small, size, self._usual)
        self._shares = np.maximum(self._shares, _STEP)
        self._shortest, self._is_careful = 0.0, False

    def use_central_differences(self, *, has_stalled: bool) -> bool:
        """Take longer steps to both sides until the next start; return whether that is new.

        After a stall the noise is uncertain: the error of a solver may jump, and be smooth between.
        """
        is_new = not self._is_careful or (has_stalled and not self._shortest)
        self._is_careful, self._shortest = True, max(self._shortest, _STEP * has_stalled)
        self._shares = np.maximum(self._shares, self._shortest)
        return is_new

    def steps(self, row: Rows) -> Rows:
        """Return the step of each real column at a point."""
        size = self.sizes(row)
        # A long step that a plateau far away has needed would jump over the minimum.
        return np.maximum(self._shares * size, self._least * (10 * size > self._learned_at))

    def nearby(self, row: Rows) -> Rows:
        """Return the distances within which the steps may no longer see the way downhill."""
        return np.maximum(self.steps(row), _STEP * self.sizes(row))

    def sizes(self, row: Rows) -> Rows:
        """Return the size of each real column at a point."""
        size = np.where(self._log, 1.0, np.maximum(np.abs(row[self.columns]), self._floor))
        return np.minimum(size, self._range)

    def _learn(self, row: Rows, steps: Rows, chosen: Mask) -> None:
        self._least = np.where(chosen, steps, self._least)
        self._learned_at = np.where(chosen, self.sizes(row), self._learned_at)

    def forward(self, row: Rows, r: Rows) -> Jacobian:
        """Return the Jacobian at a point with the residuals `r`.

        It takes one evaluation a column, or two if the noise needs long steps.
        """
        steps, everything = self.steps(row), np.ones(len(self.columns), bool)
        self._rounding, self._is_answered = self._residuals.rounding(row), ~everything
        matrix = self._either_side(row, r, steps, everything)
        grown = ~everything
        while (flat := ~matrix.any(axis=0) & ~self._idle & self._may_grow(steps)).any():
            longer = np.maximum(self._times(steps, 30), self.nearby(row))
            steps, grown = np.where(flat, longer, steps), grown | flat
            matrix[:, flat] = self._either_side(row, r, steps, flat)
        self._idle |= ~matrix.any(axis=0)
        self._learn(row, steps, grown & ~self._idle)
        self._follow_noise(row, r, matrix)
        if (long := ((self._shares > _LONG) | self._is_careful) & matrix.any(axis=0)).any():
            with suppress(BudgetSpent):  # on one side alone, the curvature would mislead
                matrix[:, long], _ = self._both_sides(row, r, self.steps(row), long)
        return self._jacobian(row, matrix, np.full(len(steps), _ONE_SIDED))

    def central(self, row: Rows, r: Rows) -> tuple[Jacobian, bool]:
        """Return a Jacobian of second order, and whether it has needed other steps."""
        first, everything = self.steps(row), np.ones(len(self.columns), bool)
        self._rounding, self._is_answered = self._residuals.rounding(row), ~everything
        steps, base = first.copy(), self.nearby(row)
        matrix, error = self._both_sides(row, r, steps, everything)
        with suppress(BudgetSpent):
            for factor in (1, 10, 100, 0.1):
                tried = self._times(base, factor) if factor != 1 else base
                rough = (error > _SMOOTH) & (tried != steps)
                rough &= self._may_grow(steps) if factor >= 1 else error < np.inf
                slopes, errors = self._both_sides(row, r, tried, rough)
                better = errors < error[rough] / 2
                at = np.flatnonzero(rough)[better]
                matrix[:, at], error[at], steps[at] = slopes[:, better], errors[better], tried[at]
        size, lengthened = np.abs(row[self.columns]), first > self._shares * self.sizes(row)
        changed = (steps > first) | ((steps < first) & lengthened)
        self._learn(row, steps, changed)
        smaller = (steps < first) & ~changed & ~self._log & (size < self._floor)
        self._floor = np.where(smaller, np.maximum(size, _STEP * self._floor), self._floor)
        jacobian = self._jacobian(row, matrix, np.where(error < np.inf, error, 0))
        return jacobian, bool((changed | smaller).any())

    def checked(self, row: Rows, r: Rows, jacobian: Jacobian) -> Jacobian:
        """Return a central Jacobian with the errors that a second one leaves; raises `BudgetSpent`.

        The slopes on both sides differ by the curvature too, which does no harm to their mean.
        """
        steps = self.steps(row)
        steps *= np.where(self._may_grow(_UNEVEN * steps), _UNEVEN, 1 / (_UNEVEN - 1))
        other, _ = self._both_sides(row, r, steps, np.ones(len(steps), bool))
        with np.errstate(divide="ignore", invalid="ignore"):
            error = _lengths(other - jacobian.matrix) / _lengths(jacobian.matrix)
        return jacobian._replace(
            relative_error=np.fmin(jacobian.relative_error, _ERROR_RATIO * error)
        )

    def _jacobian(self, row: Rows, matrix: Rows, error: Rows) -> Jacobian:
        noise = (self._excess or 1.0) * self._printed_noise(row, matrix)
        return Jacobian(matrix, error, noise, not self._is_answered.all())

    def _printed_noise(self, row: Rows, matrix: Rows) -> float:
        """Return the error by printed digits; a constant such as 100 only seems to have few."""
        printed = float(np.linalg.norm(np.nan_to_num(self._rounding[matrix.any(axis=1)])))
        # Small residuals hide the size of the numbers whose difference they are.
        effects = float(np.linalg.norm(matrix * self.sizes(row)))
        return max(printed, self._residuals.precision * effects)

    def _follow_noise(self, row: Rows, r: Rows, matrix: Rows) -> None:
        """Choose the next steps, for variables whose slope changes over about their size."""
        effects, printed = _lengths(matrix) * self.sizes(row), self._printed_noise(row, matrix)
        if not printed:
            return
        with np.errstate(divide="ignore"):
            shares = np.where(effects > 0, 2 * np.sqrt(printed / effects), _STEP)
        if self._excess is None and shares.min() < _STEP / 3:
            measured = self._measured_noise(row, r, matrix)
            self._excess = None if np.isnan(measured) else max(1.0, measured / printed)
        shortest = _STEP if self._excess is None else self._shortest
        shares *= np.sqrt(self._excess or 1.0)
        # On both sides the curvature cancels, and the best step is the cube root of the noise.
        shares = np.clip(shares ** (2 / 3 if self._is_careful else 1), shortest, _LONGEST)
        # A step that stays the same lets the central Jacobian reuse the points of this one.
        self._shares = np.where(np.abs(np.log10(shares / self._shares)) > 0.3, shares, self._shares)

    def _measured_noise(self, row: Rows, r: Rows, matrix: Rows) -> float:
        """Return how far three close points are from a line; NaN if the program fails there."""
        shifts = self._inwards(row, _UNEVEN * _PROBE * self.sizes(row))
        rows = np.tile(row, (2, 1))
        rows[:, self.columns] += [shifts / _UNEVEN, shifts]
        near, far = self._residuals(rows) - r
        if not far.any():  # the program has fewer digits than it prints
            return float(np.linalg.norm(matrix * shifts))
        return float(np.linalg.norm(far - _UNEVEN * near) / np.hypot(_UNEVEN, _UNEVEN - 1))

    def _may_grow(self, steps: Rows) -> Mask:
        return steps < _MAX_STEP * self._range

    def _times(self, steps: Rows, factor: float) -> Rows:
        return np.minimum(steps * factor, _MAX_STEP * self._range)

    def _inwards(self, row: Rows, steps: Rows) -> Rows:
        return np.where(row[self.columns] + steps <= self._high, steps, -steps)

    def _either_side(self, row: Rows, r: Rows, steps: Rows, chosen: Mask) -> Rows:
        """Return slopes; from the other side where the program fails, and 0 if it fails on both."""
        at, shifts = np.flatnonzero(chosen), self._inwards(row, steps)
        slopes, _ = self._slopes(row, r, at, shifts[at])
        failed = np.isnan(slopes).any(axis=0)
        slopes[:, failed], _ = self._slopes(row, r, at[failed], -shifts[at[failed]])
        return np.nan_to_num(slopes)

    def _both_sides(self, row: Rows, r: Rows, steps: Rows, chosen: Mask) -> tuple[Rows, Rows]:
        """Return slopes of parabolas through three points, and their errors; infinite if flat."""
        at, near = np.flatnonzero(chosen), self._inwards(row, steps)
        opposite = row[self.columns] - near
        far = np.where((self._low <= opposite) & (opposite <= self._high), -near, 2 * near)
        slopes, shifts = self._slopes(row, r, np.tile(at, 2), np.append(near[at], far[at]))
        (one, other), (a, b) = np.split(slopes, 2, axis=1), np.split(shifts, 2)
        with np.errstate(divide="ignore", invalid="ignore"):
            matrix = (b * one - a * other) / (b - a)
            error = _lengths(one - other) / _lengths(matrix)
        # Beyond a jump, as where a solver diverges, the output is as useless as a failure.
        gentle, steep = np.sort([_lengths(one), _lengths(other)], axis=0)
        single = ~np.isfinite(matrix).all(axis=0) | ((gentle > 0) & (steep > _JUMP * gentle))
        matrix[:, single] = np.nan_to_num(np.where(_lengths(one) == gentle, one, other))[:, single]
        error[single] = _ONE_SIDED
        return matrix, np.where(matrix.any(axis=0), error, np.inf)

    def _slopes(self, row: Rows, r: Rows, at: NDArray[np.intp], shifts: Rows) -> tuple[Rows, Rows]:
        """Shift one real column in each of some copies of a row; return slopes and true shifts."""
        if not len(at):
            return np.empty((len(r), 0)), shifts
        places = np.arange(len(at)), self.columns[at]
        rows = np.tile(row, (len(at), 1))
        rows[places] += shifts
        rows = self._space.clip(rows)
        shifts = (self._space.snapped(rows) - self._space.snapped(row))[places]
        changes = (self._residuals(rows) - r).T
        self._is_answered[at[~np.isnan(changes[0])]] = True
        # A round start has round results, so the longest numbers nearby tell the format.
        self._rounding = np.fmin.reduce([self._rounding, *map(self._residuals.rounding, rows)])
        return changes / np.where(shifts == 0, np.inf, shifts), shifts
