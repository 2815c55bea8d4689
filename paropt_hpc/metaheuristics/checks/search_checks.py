"""The checks of one search, in the order in which it needs them."""

import logging
import math
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.checks import winner
from paropt_hpc.metaheuristics.checks.probe import Probe
from paropt_hpc.metaheuristics.checks.same_objective import compare_ranks
from paropt_hpc.metaheuristics.checks.stored_values import check_earlier, check_stored
from paropt_hpc.metaheuristics.history.excerpt import Excerpt
from paropt_hpc.metaheuristics.history.job_notes import JobNotes
from paropt_hpc.metaheuristics.history.record import Columns, Record, table_files
from paropt_hpc.metaheuristics.objectives.evaluation import SLOW_CALL, Objective
from paropt_hpc.metaheuristics.problem import broadcast_records
from paropt_hpc.metaheuristics.progress import Outcome
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.runs import read_summary
from paropt_hpc.runs.file_waits import waiting_for_files

_log = logging.getLogger(__name__)
_CHEAP = 1.0  # seconds of a first evaluation
# Evaluations of each rank, from which on a budget can spare one to time it, and then a second one.
_LONG, _VERY_LONG = 20, 100


class Checks:
    """Evaluates some points outside of the budget; creation and all methods are collective.

    A training has no `objective`, and compares its data by itself.
    """

    def __init__(
        self,
        config: SearchConfig,
        comm: Communicator,
        columns: Columns,
        objective: Objective | None,
    ) -> None:
        self._config, self._comm, self._columns = config, comm, columns
        self._probe: Probe | None = None
        self._uncompared: Rows | None = None  # where the ranks are still to be compared
        self._stored = np.empty(0)  # the first value of each evaluation in a file; on rank 0
        self._held: list[Record] = []  # those that have had their values again
        self._notes, self._noisy, folder = JobNotes(), config.objective.noisy, config.folder
        if objective is None or config.objective.benchmark or not config.run.verify:
            return
        has_dispatcher = config.algorithm.is_sampler and comm.size > 1 and not config.measured
        self._probe = Probe(
            comm, objective, columns.space, range(has_dispatcher, comm.size), folder
        )
        with waiting_for_files(comm, folder), comm.raise_on_all_ranks():
            if comm.rank == 0 and folder is not None:
                self._notes = JobNotes.of(folder, config.run.part, resume=config.run.resume)
        self._notes = JobNotes.model_validate_json(
            comm.gather_texts(self._notes.model_dump_json())[0]
        )
        self._save()

    @property
    def is_restart(self) -> bool:
        """Whether Slurm has started the job again, so that nothing may delay its new points."""
        return self._notes.is_restart

    def _save(self) -> None:
        if self._notes.job and (folder := self._config.folder):
            with waiting_for_files(self._comm, folder), self._comm.raise_on_all_ranks():
                if self._comm.rank == 0:
                    self._notes.save(folder, self._config.run.part)

    def ranks(self, guess: Rows | None) -> None:
        """Raise EvaluationError if the ranks compute different values of a cheap function."""
        probe, config = self._probe, self._config
        if probe is None or len(probe.ranks) < 2 or self._noisy or not config.objective.function:
            return
        row = probe.space.sample(1, philox(0, "first point"))[0] if guess is None else guess
        self._uncompared = row = np.array(self._comm.gather_vectors(row.tolist())[0])
        share = (config.budget.evaluations or 0) / len(probe.ranks) or _LONG
        if self._comm.gather_scalars(os.environ.get("PAROPT_CHECK", "0") not in ("", "0")).any():
            share = math.inf
        # A short search is compared at its end, when it is known to be cheap.
        seconds = _CHEAP if share < _VERY_LONG else math.inf
        if share >= _LONG and not self.is_restart and compare_ranks(probe, row, seconds):
            self._uncompared = None
        probe.heed_signal()

    def earlier(self, tables: dict[Path, list[Record]]) -> tuple[list[Record], Rows | None]:
        """Return those results in rank 0's `tables` that hold, and there a guess if none does."""
        probe, notes = self._probe, self._notes
        if probe is not None and self._config.run.earlier and not self.is_restart:
            notes.outdated, self._held = check_earlier(
                probe, self._columns, tables, noisy=self._noisy
            )
            self._save()
            probe.heed_signal()
        renewed = notes.outdated.records() if self._comm.rank == 0 else []
        valid = notes.outdated.valid(tables).values()
        records = [one for table in (*valid, renewed) for one in table if one.values]
        self._stored = np.array([one.values[0] for one in records])
        # The new value of a point may be a failure, which a search cannot learn from.
        is_lost = notes.outdated.renewed and not self._has_stored()
        return records, notes.outdated.records()[0].row if is_lost else None

    def resumed(self, saved: Callable[[], list[Record]]) -> None:
        """Raise ConfigError unless the table, and the best `saved` points, have their values."""
        comm, folder, columns, probe = self._comm, self._config.folder, self._columns, self._probe
        if probe is None or folder is None or not self._config.run.resume:
            return
        exact, table = saved(), Excerpt(columns)  # a spreadsheet may have rounded only the table
        with waiting_for_files(comm, folder), comm.raise_on_all_ranks():
            if comm.rank == 0:
                for file in table_files(folder):
                    table.add(columns.stream(file))
                exact = exact or self._best_in_summary(folder)
        known = [one.values[0] for one in exact if one.values]
        self._stored = np.concatenate([self._stored, known, table.first_values])
        if self.is_restart:
            return
        best = broadcast_records(comm, columns.best_of_each(exact or table.best))
        found = check_stored(probe, best, table.spread, noisy=self._noisy)
        probe.heed_signal()
        self._held += found.held
        if found.is_outdated:
            raise on_every_rank(ConfigError(
                f"cannot resume: the objective has changed; {found} in {folder}; restore its code "
                "and data, or name another run.dir and pass this one as run.earlier"
            ))  # fmt: skip
        if found.changes and comm.rank == 0:
            _log.warning(
                "%s in %s; no other point shows a change, so the search goes on", found, folder
            )

    def _best_in_summary(self, folder: Path) -> list[Record]:
        with suppress(ConfigError, KeyError):  # the run has not ended, or in another way
            summary, violations = read_summary(folder), self._columns.constrained
            if summary["best_f"] is not None and summary.get("success", True):
                values = [summary["best_f"], *[summary["best_violation"]] * violations]
                return [Record(0, np.array(summary["best_row"]), values)]
        return []

    def result(self, outcome: Outcome, seconds: float) -> Outcome:
        """Return the outcome of a search that has taken `seconds`, with its winner confirmed."""
        probe, comm = self._probe, self._comm
        if probe is None or self._noisy or self._config.run.parts > 1 or not outcome.is_feasible:
            return outcome
        seconds, has_stored = float(comm.gather_scalars(seconds).max()), self._has_stored()
        winners = broadcast_records(comm, winner.winners_of(outcome, self._columns, self._stored))
        if not (is_stored := any(one.stage == winner.FROM_FILE for one in winners)):
            probe.patience.learn(seconds / 10)  # or a collective in the objective waits forever
        is_slow = comm.gather_scalars(len(getattr(probe.objective, "slow_values", ()))).any()
        is_cheap = not is_slow or seconds < SLOW_CALL * outcome.evaluations / len(probe.ranks)
        if self._uncompared is not None and is_cheap and not has_stored:
            compare_ranks(probe, self._uncompared, _CHEAP)
        causes = winner.causes_of(probe, is_stored=is_stored)
        if not causes or outcome.fault or outcome.reason == "callback":
            return outcome
        if not winner.causes_of(probe, is_stored=False):  # the check at the start was alone too
            held = [(one.row.tolist(), [*one.values]) for one in self._held]
            winners = [one for one in winners if one.stage == winner.FROM_FILE]
            winners = [one for one in winners if (one.row.tolist(), one.values) not in held]
        return winner.confirmed(outcome, winners, probe, causes, self._notes.repeats, self._save)

    def sample(self, count: int) -> None:
        """Evaluate random points if the search has stored ones, whose output is unknown."""
        if (probe := self._probe) is not None and self._has_stored():
            probe([*probe.space.sample(count, philox(0, "other outputs"))], probe.ranks)

    def _has_stored(self) -> bool:
        return bool(self._comm.gather_scalars(len(self._stored))[0])
