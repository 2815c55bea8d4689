"""Notices an objective that has the same value everywhere, without keeping its values."""

import math

from paropt_hpc.metaheuristics.objectives.evaluation import Results
from paropt_hpc.metaheuristics.objectives.timeouts import feasible_successes
from paropt_hpc.metaheuristics.problem import point_keys
from paropt_hpc.metaheuristics.progress import MIN_EQUAL
from paropt_hpc.metaheuristics.space import Rows, Space


class ConstantObjectiveCheck:
    """Follows whether all feasible points have the same values."""

    def __init__(self, space: Space) -> None:
        self._space, self._sum = space, math.nan
        self._points: set[bytes] = set()
        self._is_certain = False

    @property
    def value(self) -> float:
        """The sum of these values; infinite if they differ, NaN while there are too few points."""
        return self._sum if self._is_certain else math.nan

    def add(self, x: Rows, results: Results) -> None:
        """Take the results of the first rows of `x`."""
        if self._sum == math.inf:
            return
        good = feasible_successes(results)
        if not len(values := results.f[good]):
            return
        total = float(values[0].sum())
        if (values != values[0]).any() or not (math.isnan(self._sum) or self._sum == total):
            self.restore(math.inf)
        elif not self._is_certain:
            self._points.update(point_keys(self._space, x[: len(good)][good]))
            self._sum, self._is_certain = total, len(self._points) >= MIN_EQUAL

    def restore(self, value: float) -> None:
        """Go on from an earlier `value`."""
        self._sum, self._is_certain = value, not math.isnan(value)
