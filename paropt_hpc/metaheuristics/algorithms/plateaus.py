"""Tells the points that have learned nothing: they failed, or returned the same penalty.

Many models work only near a starting guess. Ranking such points would lead away from it at random,
so searches contract towards their best point instead, like the shrink step of J. A. Nelder and R.
Mead, "A simplex method for function minimization", Computer Journal 7, 1965.
"""

import math

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.metaheuristics.space import Rows, Space

#: of the distance to the best point, after a generation that `is_lost`
CONTRACTION = 0.5
_FLAT = 1e-3  # share of their distance to the best value by which penalties may differ


def on_plateau(
    f: Rows, violation: Rows | None, best_f: float, best_violation: float
) -> NDArray[np.bool_]:
    """Return which points have failed, or share the worst value, which is not the best one."""
    failed = ~np.isfinite(f)
    if best_f == math.inf:
        return np.zeros(len(f), bool)
    if violation is not None and np.count_nonzero(violation[~failed] > 0):
        f, best_f = violation, best_violation
    worst = float(f[~failed].max(initial=-math.inf))
    if not worst > best_f:
        return failed
    tied = ~failed & (f >= worst - _FLAT * (worst - float(best_f)))
    return failed | tied if np.count_nonzero(tied) > 1 else failed


def penalty_level(f: Rows) -> float:
    """Return the value from which on points count as penalised; infinite if none are."""
    f = f[np.isfinite(f)]
    best = float(f.min(initial=math.inf))
    penalties = f[on_plateau(f, None, best, 0.0)]
    return float((1 - _FLAT) * penalties.min() + _FLAT * best) if penalties.size else math.inf


def is_lost(plateau: NDArray[np.bool_]) -> bool:
    """Return whether too few points are off the plateau to learn from."""
    return 4 * int(np.count_nonzero(plateau)) > 3 * len(plateau)


def contracted(space: Space, rows: Rows, best: Rows, factor: float) -> Rows:
    """Return rows nearer to the best one; choices and permutations have no distance."""
    numbers = np.isin(space.kinds, ("real", "integer"))
    return np.where(numbers, best + factor * (rows - best), rows)
