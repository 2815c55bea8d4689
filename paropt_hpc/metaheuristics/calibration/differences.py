"""Jacobians by finite differences, for programs that print few digits and iterate to a tolerance.

The usual step of 1e-8 would see only their rounding. Steps start at a thousandth of each variable,
and grow where the output does not follow them smoothly.
"""

from contextlib import suppress
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.metaheuristics.calibration.residuals import Residuals, Spent
from paropt_hpc.metaheuristics.space import Rows, Space

__all__ = ["Differences", "Jacobian", "is_logarithmic", "real_columns"]

Mask = NDArray[np.bool_]
_STEP = 1e-3  # of the size of a variable
_MAX_STEP = 0.1  # of its range
_ZERO = 1e-12  # share of its range below which a value tells no size
_SMOOTH = 0.05  # share by which the slopes on both sides of a point may differ
_ONE_SIDED = 0.005  # the doubt that is assumed without a second slope


class Jacobian(NamedTuple):
    """The derivatives of the residuals by the real columns of a row."""

    #: shape (n, k)
    matrix: Rows
    #: shape (k,): the share by which two estimates of each column differ
    doubt: Rows


def real_columns(space: Space) -> NDArray[np.intp]:
    """Return the columns that have derivatives."""
    return np.flatnonzero(np.isinf(space.levels))


def is_logarithmic(space: Space) -> Mask:
    """Return for each column whether it holds a logarithm."""
    variables = space.variables.values()
    return np.array([getattr(one, "log", False) for one in variables for _ in range(one.size or 1)])


class Differences:
    """Computes Jacobians, and remembers the steps that the program needs."""

    def __init__(self, residuals: Residuals) -> None:
        space = residuals.space
        self._residuals, self._space, self.columns = residuals, space, real_columns(space)
        self._low, self._high = space.lower[self.columns], space.upper[self.columns]
        self._range = self._high - self._low
        self._log = is_logarithmic(space)[self.columns]
        self._least = np.zeros(len(self.columns))  # smaller steps have proved too small
        self._learned_at = np.zeros(len(self.columns))  # the size that the variable had then
        self._idle = np.zeros(len(self.columns), bool)  # no step has had an effect
        # Variables nearer to 0 take the steps of this size.
        self._usual = np.where((self._low < 0) & (self._high > 0), 1e-2, 1e-4) * self._range
        self._floor = self._usual

    def begin(self, row: Rows) -> None:
        """Take the size of each variable from a start, since its bounds may be far too wide."""
        size = np.abs(row[self.columns])
        small = ~self._log & (size > _ZERO * self._range) & (size < self._usual)
        self._floor = np.where(small, size, self._usual)

    def steps(self, row: Rows) -> Rows:
        """Return the step of each real column at a point."""
        size = self._sizes(row)
        # A long step that a plateau far away has needed would jump over the minimum.
        return np.maximum(_STEP * size, self._least * (10 * size > self._learned_at))

    def _sizes(self, row: Rows) -> Rows:
        size = np.where(self._log, 1.0, np.maximum(np.abs(row[self.columns]), self._floor))
        return np.minimum(size, self._range)

    def _learn(self, row: Rows, steps: Rows, chosen: Mask) -> None:
        self._least = np.where(chosen, steps, self._least)
        self._learned_at = np.where(chosen, self._sizes(row), self._learned_at)

    def forward(self, row: Rows, r: Rows) -> Jacobian:
        """Return the Jacobian at a point with the residuals `r`, by one evaluation a column."""
        steps, everything = self.steps(row), np.ones(len(self.columns), bool)
        matrix = self._either_side(row, r, steps, everything)
        grown = ~everything
        while (flat := ~matrix.any(axis=0) & ~self._idle & self._may_grow(steps)).any():
            steps, grown = np.where(flat, self._times(steps, 30), steps), grown | flat
            matrix[:, flat] = self._either_side(row, r, steps, flat)
        self._idle |= ~matrix.any(axis=0)
        self._learn(row, steps, grown & ~self._idle)
        return Jacobian(matrix, np.full(len(steps), _ONE_SIDED))

    def central(self, row: Rows, r: Rows) -> tuple[Jacobian, bool]:
        """Return a Jacobian of second order, and whether it has needed other steps."""
        first = self.steps(row)
        steps = first.copy()
        matrix, doubt = self._both_sides(row, r, steps, np.ones(len(steps), bool))
        with suppress(Spent):
            for factor in (10, 100, 0.1):
                rough = (doubt > _SMOOTH) & (
                    self._may_grow(steps) if factor > 1 else doubt < np.inf
                )
                tried = self._times(first, factor)
                slopes, doubts = self._both_sides(row, r, tried, rough)
                better = doubts < doubt[rough] / 2
                at = np.flatnonzero(rough)[better]
                matrix[:, at], doubt[at], steps[at] = slopes[:, better], doubts[better], tried[at]
        size, lengthened = np.abs(row[self.columns]), first > _STEP * self._sizes(row)
        changed = (steps > first) | ((steps < first) & lengthened)
        self._learn(row, steps, changed)
        smaller = (steps < first) & ~changed & ~self._log & (size < self._floor)
        self._floor = np.where(smaller, np.maximum(size, _STEP * self._floor), self._floor)
        return Jacobian(matrix, np.where(doubt < np.inf, doubt, 0)), bool((changed | smaller).any())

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
        """Return slopes of parabolas through three points, and their doubts; infinite if flat."""
        at, near = np.flatnonzero(chosen), self._inwards(row, steps)
        opposite = row[self.columns] - near
        far = np.where((self._low <= opposite) & (opposite <= self._high), -near, 2 * near)
        slopes, shifts = self._slopes(row, r, np.tile(at, 2), np.append(near[at], far[at]))
        (one, other), (a, b) = np.split(slopes, 2, axis=1), np.split(shifts, 2)
        with np.errstate(divide="ignore", invalid="ignore"):
            matrix = (b * one - a * other) / (b - a)
            doubt = np.linalg.norm(one - other, axis=0) / np.linalg.norm(matrix, axis=0)
        single = ~np.isfinite(matrix).all(axis=0)
        matrix[:, single] = np.nan_to_num(np.where(np.isnan(one), other, one))[:, single]
        doubt[single] = _ONE_SIDED
        return matrix, np.where(matrix.any(axis=0), doubt, np.inf)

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
        return changes / np.where(shifts == 0, np.inf, shifts), shifts
