"""The Pareto front of a search with several objectives."""

from collections.abc import Sequence

import numpy as np

from paropt_hpc.metaheuristics.algorithms.nsga2 import non_dominated_ranks
from paropt_hpc.metaheuristics.problem import rows_of
from paropt_hpc.metaheuristics.record import Columns, Record
from paropt_hpc.metaheuristics.space import Rows

__all__ = ["pareto_front"]


def pareto_front(records: Sequence[Record], columns: Columns) -> tuple[Rows, Rows]:
    """Return rows and values of the feasible non-dominated records, without duplicates.

    The best in the first objective comes first.
    """
    k = columns.outputs
    fit = [one for one in records if one.values and not any(one.values[k:])]
    x, f = rows_of(fit, columns.space), np.reshape([one.values[:k] for one in fit], (-1, k))
    if not fit:
        return x, f
    f = f * columns.signs
    together = np.unique(np.column_stack([f, x])[non_dominated_ranks(f) == 0], axis=0)
    return together[:, k:], together[:, :k] * columns.signs


def extended_front(
    front: tuple[Rows, Rows], records: Sequence[Record], columns: Columns
) -> tuple[Rows, Rows]:
    """Return `pareto_front` of the points of a front and further records."""
    x, f = front[0], front[1] * columns.signs
    rows, values = pareto_front(records, columns)
    for row, own in zip(rows, values * columns.signs, strict=True):
        no_worse, no_better = (f <= own).all(axis=1), (f >= own).all(axis=1)
        if not (no_worse & ~no_better).any() and not (x[no_worse] == row).all(axis=1).any():
            kept = no_worse | ~no_better
            x, f = np.vstack([x[kept], row]), np.vstack([f[kept], own])
    order = np.lexsort(f.T[::-1])
    return x[order], f[order] * columns.signs
