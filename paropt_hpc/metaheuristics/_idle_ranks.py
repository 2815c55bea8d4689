"""The warning that a generation is too small for the ranks and cores that share it.

The default population does not follow from their number, or the result would depend on it.
"""

import logging
import math
from collections.abc import Sequence

from paropt_hpc.metaheuristics.algorithms.algorithm import Algorithm
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Vectorised

_log = logging.getLogger("paropt_hpc.metaheuristics.run")
_MAX_IDLE = 1 / 3  # share of the time


def warn_of_idle_ranks(
    objective: Objective, algorithms: Sequence[Algorithm], ranks: int, *, is_call: bool
) -> None:
    """Warn with the population that helps, as an argument of `minimize` if it `is_call`."""
    if isinstance(objective, Vectorised) and objective.repeatable:
        return  # evaluated all at once, mostly by native code
    at_once = ranks * getattr(objective, "threads", 1) * getattr(objective, "workers", 1)
    points = sum(one.population_size for one in algorithms)
    slots = math.ceil(points / at_once) * at_once
    if points < at_once or slots - points > _MAX_IDLE * slots:
        size = math.ceil(slots / len(algorithms))
        setting = (
            f"options={{'population': {size}}}" if is_call else f"algorithm.population = {size}"
        )
        _log.warning(
            "%d evaluations can run at the same time, but a generation of %r has only %d; "
            "set %s to use all ranks and cores, which now wait %.0f%% of the time",
            at_once, algorithms[0].name, points, setting, 100 * (1 - points / slots),
        )  # fmt: skip
