"""Tables of `minimize` up to 0.16.0, in which a skipped point has the value 0 and is a success."""

from dataclasses import replace

from paropt_hpc.metaheuristics.objectives.evaluation import Status
from paropt_hpc.metaheuristics.record import Record


def with_skipped_points(records: list[Record]) -> list[Record]:
    """Return the records of a search that skips infeasible points, as today's table has them."""
    return [
        replace(one, values=[], status=Status.INFEASIBLE) if any(one.values[-1:]) else one
        for one in records
    ]
