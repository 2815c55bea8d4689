"""Refines points by SciPy's trust-region least squares, from one start or from several.

M. A. Branch, T. F. Coleman and Y. Li, "A subspace, interior, and conjugate gradient method for
large-scale bound-constrained minimization problems", SIAM J. Sci. Comput. 21, 1999.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.calibration.differences import Differences, Jacobian, is_logarithmic
from paropt_hpc.metaheuristics.calibration.residuals import Residuals, Spent
from paropt_hpc.metaheuristics.space import Rows, Space

__all__ = ["Minimum", "refine", "refine_many"]

_GAIN = 1e-6  # share of the misfit below which a further step is not worth its evaluations
_SAME = 1e-3  # share of the misfit below which another minimum is no better
_DECADES = 9  # below its bound, in which a variable is sought if the fit is poor
_CONFIRMATIONS = 8  # of a minimum that explains little of the measurements


@dataclass
class Minimum:
    """Where a refinement has come to."""

    row: Rows
    residuals: Rows
    #: at `row` or the point before it; None if the budget has allowed none
    jacobian: Jacobian | None = None
    converged: bool = False

    @property
    def misfit(self) -> float:
        """The sum of the squared residuals; NaN if the start has failed."""
        return float(self.residuals @ self.residuals)


class _Ended(Exception):
    """Leaves SciPy's loop, whose own tolerances know nothing of the printed digits."""


class _Descent:
    """One call of SciPy's solver. It sees the real columns in ranges, with the start at 1."""

    def __init__(self, residuals: Residuals, differences: Differences, minimum: Minimum) -> None:
        self._residuals, self._differences, self._minimum = residuals, differences, minimum
        self._start, self._columns = minimum.row, differences.columns
        self._range = (residuals.space.upper - residuals.space.lower)[self._columns]
        self._stalls = 0

    def run(self) -> None:
        """Move the minimum downhill; raises `Spent`."""
        from scipy.optimize import least_squares

        space = self._residuals.space
        bounds = [self._scaled(space.lower), self._scaled(space.upper)]
        self._minimum.converged = False
        with suppress(_Ended), np.errstate(all="ignore"):
            least_squares(
                self._function, self._scaled(self._start), self._jacobian, bounds,
                ftol=_GAIN / 100, xtol=1e-12, gtol=None, max_nfev=10_000,
            )  # fmt: skip
        self._minimum.converged = True

    def _scaled(self, row: Rows) -> Rows:
        scaled: Rows = 1 + (row - self._start)[self._columns] / self._range
        return scaled

    def _row(self, scaled: Rows) -> Rows:
        row = self._start.copy()
        row[self._columns] += (scaled - 1) * self._range
        return self._residuals.space.clip(row)

    def _function(self, scaled: Rows) -> Rows:
        minimum, row = self._minimum, self._row(scaled)
        # SciPy moves a start off its bound by 1e-10, which is not worth an evaluation.
        if np.abs(scaled - 1).max() <= 1e-9 and minimum.row is self._start:
            return minimum.residuals
        if self._residuals.left <= len(self._columns):  # too few for the Jacobian there
            raise Spent
        (r,) = self._residuals(row[None])
        if r @ r < minimum.misfit:
            minimum.row, minimum.residuals = row, r
        elif (np.abs(row - minimum.row)[self._columns] <= self._differences.steps(row)).all():
            self._stalls += 1  # so short a step fails only in the noise of the program
            if self._stalls == 2:
                raise _Ended
        return r

    def _jacobian(self, scaled: Rows) -> Rows:
        minimum = self._minimum
        minimum.jacobian = self._differences.forward(minimum.row, minimum.residuals)
        matrix: Rows = minimum.jacobian.matrix * self._range
        if self._residuals.has_reached_target or self._gain(matrix) <= _GAIN * minimum.misfit:
            raise _Ended
        return matrix

    def _gain(self, matrix: Rows) -> float:
        """Return by how much a step of Gauss and Newton would lower the misfit, within bounds."""
        from scipy.optimize import lsq_linear

        space, minimum = self._residuals.space, self._minimum
        if not (minimum.misfit and matrix.any()):
            return 0.0
        room = [
            (end - minimum.row)[self._columns] / self._range for end in (space.lower, space.upper)
        ]
        size = math.sqrt(minimum.misfit)  # the solver's tolerance is absolute
        step = lsq_linear(matrix / size, -minimum.residuals / size, room, method="bvls")
        return float(minimum.misfit * (1 - 2 * step.cost))


def refine(
    residuals: Residuals, start: Rows, differences: Differences, *, rival: float = math.inf
) -> Minimum | None:
    """Return the minimum below a point, or what the budget allows; None if the point fails.

    Only a minimum with a lower misfit than its `rival` gets a precise Jacobian.
    """
    minimum = None
    with suppress(Spent):
        (r,) = residuals(start[None])
        if np.isnan(r).any():
            return None
        minimum = Minimum(start, r)
        differences.begin(start)
        for _ in range(3 * bool(len(differences.columns))):
            _Descent(residuals, differences, minimum).run()
            if minimum.misfit >= (1 - _SAME) * rival:
                break
            minimum.jacobian, was_rough = differences.central(minimum.row, minimum.residuals)
            if not was_rough or residuals.has_reached_target:
                break
    return minimum


def refine_many(
    residuals: Residuals,
    starts: Sequence[Rows],
    points: Iterator[Rows],
    *,
    good: float,
    poor: float,
) -> tuple[Minimum | None, bool]:
    """Refine one point after another; return the lowest minimum, and whether it is confirmed.

    Parameters
    ----------
    residuals : Residuals
    starts : sequence of ndarray
        Rows to refine first.
    points : iterator of ndarray
        Endless rows that fill the space. Before each further start some of them are evaluated,
        and the best one so far is refined.
    good : float
        A minimum with at most this misfit needs no confirmation.
    poor : float
        Up to this misfit one more start that ends there confirms it; above it takes several, at the
        same point.
    """
    differences = Differences(residuals)
    best: Minimum | None = None
    confirmations = 0
    points = _also_small(points, residuals.space, lambda: best is not None and best.misfit > poor)
    for start in itertools.chain(starts, _best_unused(residuals, points)):
        rival = math.inf if best is None else best.misfit
        if (found := refine(residuals, start, differences, rival=rival)) is None:
            continue
        # The data do not prefer a minimum that is lower by the share of a single residual.
        same = min(max(1 / len(found.residuals), _SAME), 0.05)
        if found.misfit < (1 - same) * rival:
            confirmations = 0
        elif found.converged and found.misfit <= (1 + same) * rival:
            assert best is not None
            # On a plateau, where the model has no effect, all starts end with the same poor misfit.
            confirmations += rival <= poor or _is_near(found.row, best.row, residuals)
        if found.misfit < (1 - _SAME) * rival:
            best = found
        assert best is not None
        needed = 0 if best.misfit <= good else 1 if best.misfit <= poor else _CONFIRMATIONS
        if residuals.has_reached_target or (best.converged and confirmations >= needed):
            return best, True
    return best, False


def _is_near(row: Rows, other: Rows, residuals: Residuals) -> bool:
    space = residuals.space
    return bool((np.abs(row - other) <= 1e-3 * (space.upper - space.lower)).all())


def _also_small(
    points: Iterator[Rows], space: Space, is_poor: Callable[[], bool]
) -> Iterator[Rows]:
    """Yield points; while the fit is poor, spread every second one over the decades near 0.

    Even points from 0 to 1e6 never come near a true value of 3, and may see only a plateau.
    """
    largest = np.maximum(np.abs(space.lower), np.abs(space.upper))
    near_zero = np.abs(np.clip(0, space.lower, space.upper)) < 1e-3 * largest
    wide = near_zero & np.isinf(space.levels) & ~is_logarithmic(space)
    rng = philox(0, "small starts")
    for turn, row in enumerate(points):
        yield row
        if wide.any() and is_poor():
            chosen = wide & (rng.random(len(row)) < (1.0 if turn % 2 else 0.5))
            small = np.sign(row) * largest * 10 ** (-_DECADES * rng.random(len(row)))
            if chosen.any():
                yield space.clip(np.where(chosen, small, row))


def _best_unused(residuals: Residuals, points: Iterator[Rows]) -> Iterator[Rows]:
    """Evaluate ever more points, and yield the best one after each batch, until the budget ends."""
    space, unused = residuals.space, []
    size = space.dimension + 1
    for batch in itertools.count(2):
        # Leave most of a small budget to the refinement.
        count = int(min(min(batch, 10) * size, max(1, residuals.left / 3)))
        rows = np.array([*itertools.islice(points, count)])
        try:
            misfits = np.square(residuals(rows)).sum(axis=1)
        except Spent:
            return
        unused += [
            pair for pair in zip(misfits.tolist(), rows.tolist(), strict=True) if pair[0] >= 0
        ]
        if unused:
            unused.sort(reverse=True)
            yield np.array(unused.pop()[1])
