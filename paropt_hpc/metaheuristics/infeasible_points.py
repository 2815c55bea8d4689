"""Counts the points that miss the constraints, for which `minimize` does not call its function."""

from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import gather_json
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.objectives.evaluation import Results, Status

#: The cause of a failure that also counts, since it has come before the function. Tables keep it.
NOT_FINITE = "a constraint returned NaN or infinity"


def infeasible_records(records: Iterable[Record], outputs: int) -> int:
    """Return their number among records with so many objectives."""
    return sum(any(one.values[outputs:]) or one.cause == NOT_FINITE for one in records)


def infeasible_rows(results: Results, comm: Communicator) -> NDArray[np.bool_] | None:
    """Return which they are in a generation that the ranks have shared; collective."""
    if results.violation is None:
        return None
    infeasible = results.violation > 0
    if ((results.status == Status.NAN) | (results.status == Status.INFINITE)).any():
        own = [row for row, cause in results.texts.items() if cause == NOT_FINITE]
        for rows in gather_json(comm, own):
            infeasible[rows] = True
    return infeasible
