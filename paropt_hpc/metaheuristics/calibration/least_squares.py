"""Refines points by least squares, from one start or from several.

Finite differences and tolerances follow the digits that the program prints. With few digits the
differences are long and central; with many, two more evaluations measure the noise.

The search restarts until another start confirms the fit, unless it is within the uncertainties.
Curves without uncertainties need no confirmation if the residuals have no trend, or if the user's
guess has led to within 3% of their spread. A poor fit needs up to eight starts that agree, or three
if the budget allows no more. The default budget is 100 Jacobians.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial

import numpy as np

from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.calibration.jacobian import Differences, has_scale
from paropt_hpc.metaheuristics.calibration.levenberg_marquardt import LevenbergMarquardt, Minimum
from paropt_hpc.metaheuristics.calibration.model import Model
from paropt_hpc.metaheuristics.calibration.residuals import BudgetSpent, Residuals
from paropt_hpc.metaheuristics.space import Rows, Space

_SAME = 1e-3  # share of the misfit below which another minimum is no better
_ENOUGH = 3  # confirmations, if the budget allows no more
_DECADES = 9  # below its bound, in which a variable is sought if the fit is poor


def refine(
    residuals: Residuals,
    start: Rows,
    differences: Differences,
    *,
    rival: float = math.inf,
    is_known: Callable[[Minimum], bool] = lambda _: False,
) -> Minimum | None:
    """Return the minimum below a point, or what the budget allows; None if the point fails.

    Only a minimum with a lower misfit than its `rival` gets a precise Jacobian. A descent that
    heads for a minimum which `is_known` ends early, and returns that goal.
    """
    minimum = None
    with suppress(BudgetSpent):
        (r,) = residuals(start[None])
        if np.isnan(r).any():
            return None
        minimum = Minimum(start, r)
        differences.begin(start)
        for _ in range(3 * bool(len(differences.columns))):
            descent = LevenbergMarquardt(residuals, differences, minimum)
            if goal := descent.run((1 - _SAME) * rival, is_known):
                return goal
            if minimum.misfit >= (1 - _SAME) * rival:
                break
            if descent.settle() or residuals.has_reached_target:
                break
    return minimum


def refine_many(
    residuals: Residuals, model: Model, starts: Sequence[Rows], points: Iterator[Rows]
) -> tuple[Minimum | None, bool]:
    """Refine one point after another; return the lowest minimum, and whether it is confirmed.

    After `starts`, each further start is the best one so far of the endless `points`, which fill
    the space. `Model.needed` returns how many must confirm a minimum, given whether it is below one
    of `starts`. If it `is_poor`, they must end at the same point, not only at the same misfit.
    A sharp minimum below one of `starts` also stands if `Model.patience` others find no lower one.
    """
    differences = Differences(residuals)
    is_poor = model.is_poor
    best: Minimum | None = None
    confirmations = least = 0
    last = math.inf  # the number of the start after which the best minimum stands
    points = _also_small(points, residuals.space, lambda: best is not None and is_poor(best))
    for number, start in enumerate(itertools.chain(starts, _best_unused(residuals, points))):
        rival = math.inf if best is None else best.misfit
        is_known = partial(_is_same, residuals.space, is_poor, best)
        if (found := refine(residuals, start, differences, rival=rival, is_known=is_known)) is None:
            continue
        if is_known(found):
            confirmations += found.has_ended
        elif found.misfit < (1 - _SAME) * rival:
            confirmations = 0
        if found.misfit < (1 - _SAME) * rival:
            best, least = found, max(model.needed(found, number < len(starts)), not found.converged)
            is_trusted = number < len(starts) and found.converged and found.is_sharp
            last = number + model.patience if is_trusted else math.inf
        assert best is not None
        if residuals.has_reached_target or (best.has_ended and confirmations >= least):
            return best, True
        if number >= last:
            return best, True
    return best, confirmations >= _ENOUGH


def _is_same(
    space: Space, is_poor: Callable[[Minimum], bool], best: Minimum | None, found: Minimum
) -> bool:
    """Return whether a minimum confirms the best one."""
    if best is None:
        return False
    # The data do not prefer a minimum that is lower by the share of a single residual.
    same = min(max(1 / len(found.residuals), _SAME), 0.05)
    if abs(found.misfit - best.misfit) > same * best.misfit + best.noise:
        return False
    # On a plateau, where the model has no effect, all starts end with the same poor misfit.
    is_near = np.abs(found.row - best.row) <= 1e-3 * (space.upper - space.lower)
    return not is_poor(best) or bool(is_near.all())


def _also_small(
    points: Iterator[Rows], space: Space, is_poor: Callable[[], bool]
) -> Iterator[Rows]:
    """Yield points; while the fit is poor, spread every second one over the decades near 0.

    Even points from 0 to 1e6 never come near a true value of 3, and may see only a plateau.
    """
    largest = np.maximum(np.abs(space.lower), np.abs(space.upper))
    near_zero = np.abs(np.clip(0, space.lower, space.upper)) < 1e-3 * largest
    wide = near_zero & np.isinf(space.levels) & ~has_scale(space, "log")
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
        except BudgetSpent:
            return
        pairs = zip(misfits.tolist(), rows.tolist(), strict=True)
        unused += [(misfit, row) for misfit, row in pairs if misfit >= 0]
        if unused:
            unused.sort(reverse=True)
            yield np.array(unused.pop()[1])
