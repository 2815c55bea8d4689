"""Evaluations outside of a search, which count neither in its budget nor in its table."""

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.adaptive_timeout import AdaptiveTimeout
from paropt_hpc.metaheuristics.number_format import is_coarse
from paropt_hpc.metaheuristics.objectives.evaluation import IS_CHECKING, Objective, Rows
from paropt_hpc.metaheuristics.objectives.failure_log import FAILURE_LOG
from paropt_hpc.runs import StopRequest, stopped

#: relative difference of values that other processors, libraries or a spreadsheet may cause
ROUNDING = 1e-5
#: multiple of the scatter of repeated values, from which on a difference is no noise
ABOVE_NOISE = 1000
_COARSE_REPEATS = 15


def repeats_for(gaps: Rows) -> int:
    """Return how often values must repeat before their difference from others counts.

    The noise of a count or an accuracy has few values, which often agree by chance.
    """
    return _COARSE_REPEATS if all(map(is_coarse, gaps.tolist())) else 1


@dataclass
class Probe:
    """Evaluates one point on some ranks."""

    comm: Communicator
    objective: Objective
    #: the run folder, for the message after a signal
    folder: Path | None

    def __call__(self, row: Rows, ranks: Collection[int]) -> Rows:
        """Return what each of the `ranks` computes for its row, NaN for a failure; collective."""
        comm, own = self.comm, np.full(self.objective.outputs + self.objective.constrained, np.nan)

        def evaluate() -> None:
            if comm.rank in ranks:
                own[:] = self.objective(row[None]).columns()[0]

        log, checking = FAILURE_LOG.set(None), IS_CHECKING.set(True)
        try:
            with StopRequest("the running evaluations") as request:
                AdaptiveTimeout(comm).raise_on_all_ranks(evaluate, learns=False)
                found = np.array(comm.gather_vectors([request.number, *own.tolist()]))
        finally:
            FAILURE_LOG.reset(log)
            IS_CHECKING.reset(checking)
        if signal := int(found[:, 0].max()):
            raise stopped(signal, "while the objective was checked", self.folder)
        return found[sorted(ranks), 1:]
