"""Whether all ranks compute one and the same function.

Their data may differ, or the function may combine the points of all ranks by a collective. So all
ranks evaluate at once, each another point, and then each the point of its neighbor.
"""

import time

import numpy as np

from paropt_hpc.comm.network.node_layout import ranks_text
from paropt_hpc.errors import EvaluationError, on_every_rank
from paropt_hpc.metaheuristics.checks.probe import Probe
from paropt_hpc.metaheuristics.failing_ranks import GROUPS
from paropt_hpc.metaheuristics.objectives import agreement
from paropt_hpc.metaheuristics.problem import point_keys
from paropt_hpc.metaheuristics.space import Rows

_STEP = 0.1  # share of the way to a random point; farther from a guess, more points fail
_JITTER = 1e-7  # share of the way to another point; a cache would hide the noise at the same one


def compare_ranks(probe: Probe, row: Rows, seconds: float) -> bool:
    """Raise EvaluationError if the ranks differ at a row or around it; collective.

    Returns False, after one evaluation on each rank, if that has taken longer than `seconds`.
    """
    rows = np.vstack([row, probe.around(row, len(probe.ranks), _STEP)])
    rows = np.array([*dict(zip(point_keys(probe.space, rows), rows, strict=True)).values()])
    # With one point to spare, even a sum over all ranks differs between the two rounds.
    own, passed = rows[:-1], np.roll(rows, 1, axis=0)[:-1]
    if len(own) < 2:
        return True
    begun = time.perf_counter()
    first = _values(probe, own)
    if probe.comm.gather_scalars(time.perf_counter() - begun).min() > seconds:
        return False
    second = _values(probe, passed)
    pairs = np.array([first[:-1], second[1:]])
    gaps, size = np.ptp(pairs, axis=0), abs(pairs).max(axis=0)
    clear = agreement.CLEAR * np.fmin(size, abs(first - second)[1:])
    if not (differs := gaps > np.maximum(agreement.ROUNDING * size, clear)).any():
        return True
    jitter = _JITTER * np.isinf(probe.space.levels) * (rows[-1] - row)
    for _ in range(agreement.needed_draws(*pairs[:, differs]) - 1):
        again = [_values(probe, own + jitter)[:-1], _values(probe, passed + jitter)[1:]]
        # Noise on any rank may be the cause on all.
        if not (agreement.ABOVE_NOISE * abs(again - pairs).max(axis=0) < gaps)[differs].all():
            return True
    place, output = np.argwhere(differs)[0]
    is_coupled = (first == first[0]).all() and (second == second[0]).all()
    raise on_every_rank(_error(probe, place, pairs[:, place, output], is_coupled=is_coupled))


def _values(probe: Probe, rows: Rows) -> Rows:
    failed = [np.nan] * (probe.objective.outputs + probe.objective.constrained)
    return np.array([one.values or failed for one in probe([*rows], probe.ranks)])


def _error(probe: Probe, place: int, values: Rows, *, is_coupled: bool) -> EvaluationError:
    groups = [GROUPS.get()[one] if GROUPS.get() else [one] for one in probe.ranks[place:][:2]]
    first, second = (ranks_text(tuple(sorted(members))) for members in groups)
    cause = " while the others evaluate another point, as a collective causes" * bool(is_coupled)
    return EvaluationError(
        f"the ranks compute different values at the same point: {values[0]:.8g} on rank {first}, "
        f"and {values[1]:.8g} on rank {second}{cause}; the objective must be the same on all "
        "ranks, with all of its data"
    )
