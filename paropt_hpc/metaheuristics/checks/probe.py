"""Evaluations outside of a search, which count neither in its budget nor in its table."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.adaptive_timeout import AdaptiveTimeout
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.objectives import agreement
from paropt_hpc.metaheuristics.objectives.evaluation import IS_CHECKING, Objective
from paropt_hpc.metaheuristics.objectives.evaluation_number import named
from paropt_hpc.metaheuristics.objectives.failure_log import FAILURE_LOG
from paropt_hpc.metaheuristics.objectives.timeouts import allowed_seconds
from paropt_hpc.metaheuristics.problem import gather_records
from paropt_hpc.metaheuristics.space import Rows, Space
from paropt_hpc.runs import StopRequest, stopped


@dataclass
class Probe:
    """Evaluates points on chosen ranks; all methods that evaluate are collective."""

    comm: Communicator
    objective: Objective
    space: Space
    #: those that evaluate in the search
    ranks: Sequence[int]
    #: the run folder, for messages
    folder: Path | None
    #: that any rank has received during an evaluation
    signal: int = 0
    #: of the failure at which `repeat` has given up
    cause: str = ""

    def __post_init__(self) -> None:
        self._rng = philox(0, "probes")
        self.patience = AdaptiveTimeout(self.comm)
        self.patience.allow(allowed_seconds(self.objective))

    def __call__(self, rows: Sequence[Rows], ranks: Sequence[int]) -> list[Record]:
        """Evaluate different points at the same time, on the `ranks` in turn."""
        self.heed_signal()
        places = [i for i in range(len(rows)) if ranks[i % len(ranks)] == self.comm.rank]
        log, checking = FAILURE_LOG.set(None), IS_CHECKING.set(True)
        try:
            with StopRequest("the running evaluations") as request:
                own = self.patience.raise_on_all_ranks(
                    lambda: self._evaluate(rows, places) if places else [], learns=False
                )
                records = sorted(gather_records(self.comm, own), key=lambda one: one.number)
                self.signal = int(self.comm.gather_scalars(request.number).max())
        finally:
            FAILURE_LOG.reset(log)
            IS_CHECKING.reset(checking)
        if not all(one.values for one in records):  # the signal may have ended the evaluation
            self.heed_signal()
        return records

    def _evaluate(self, rows: Sequence[Rows], places: list[int]) -> list[Record]:
        with named("check", len(places)):
            results = self.objective(np.array([rows[place] for place in places]))
        values, extras = results.columns().tolist(), results.extras or {}
        return [
            Record(place, rows[place], [] if status else values[i], status,
                   str(results.texts.get(i, "")), extras=extras.get(i))
            for i, (place, status) in enumerate(zip(places, results.status.tolist(), strict=True))
        ]  # fmt: skip

    def heed_signal(self) -> None:
        """Raise StoppedError if a signal has come during the last evaluations."""
        if self.signal:
            raise stopped(self.signal, "while the objective was checked", self.folder)

    def around(self, row: Rows, count: int, step: float) -> Rows:
        """Return points that lie a share of the way to new random ones; the same on all ranks."""
        far, is_real = self.space.sample(count, self._rng), np.isinf(self.space.levels)
        return row + step * is_real * (far - row) if is_real.any() else far

    def repeat(
        self,
        old: Record,
        new: list[Record],
        ranks: Sequence[int],
        note: Callable[[], None] = lambda: None,
        *,
        is_fresh: bool = False,
    ) -> agreement.Verdict:
        """Add evaluations of a point to `new`, each alone, until they tell whether `old` holds.

        After a failure the next of the `ranks` tries. `note` is called after each success. A
        process that `is_fresh` has made none of the evaluations that are in `new` already.
        """
        left, scale = [*ranks], np.inf if is_fresh and new else None
        constrained, is_shared = self.objective.constrained, self.comm.size > 1
        while True:
            values = np.array([one.values for one in new])
            # The rounding of a huge outlier would hide the noise among the new values.
            size = np.fmin(np.abs(old.values), np.abs(new[0].values)) if new else old.values
            slack = agreement.slack(size, 0.0 if scale is None else scale, is_shared)
            if new and (verdict := agreement.verdict(old.values, values, slack, constrained)):
                return verdict
            if new and scale is None:
                # A distant point also makes a solver forget the solution that it would just repeat.
                far = max(self.around(old.row, 4, 0.5), key=lambda one: abs(one - old.row).sum())
                (other,) = self([far], left[:1])
                scale = abs(values[0] - other.values) if other.values else np.inf
                continue
            (record,) = self([old.row], left[:1])
            if record.values:
                new.append(record)
                note()
            elif not (left := left[1:]):
                self.cause = record.cause
                return "fails"
