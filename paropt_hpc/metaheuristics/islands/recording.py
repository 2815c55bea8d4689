"""How islands fill the table of evaluations: each rank saves a point soon after its evaluation.

It writes an evaluation of a second or more at once, and quicker ones about once a second.
While the rank waits for a longer one, a thread writes these.

The ranks of a machine append to one file. Each append is a single write of whole lines, so that
lines stay intact. The machine of rank 0 writes ``evaluations.csv``. Other machines write files such
as ``evaluations-8.csv`` if rank 8 is their first; these are merged when the run ends or resumes.
Ranks that do not see the folder send their rows to rank 0 before each checkpoint.

A resumed run reads finished evaluations from the table instead of repeating them.
"""

import platform
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeGuard

import numpy as np

from paropt_hpc._util import nfs, system_files
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.metaheuristics.history.record import Columns, Record, table_files
from paropt_hpc.metaheuristics.history.table import Table, write_later
from paropt_hpc.metaheuristics.infeasible_points import infeasible_records
from paropt_hpc.metaheuristics.islands.cache import Cost
from paropt_hpc.metaheuristics.objectives import evaluation
from paropt_hpc.metaheuristics.objectives.evaluation_number import numbered
from paropt_hpc.metaheuristics.objectives.extra_outputs import Extras
from paropt_hpc.metaheuristics.objectives.timeouts import WRITE_AT_ONCE
from paropt_hpc.metaheuristics.problem import broadcast_records, gather_records
from paropt_hpc.runs.shared_folder_check import blind_ranks

_PAUSE = WRITE_AT_ONCE  # seconds between two writes of a rank
_OVERDUE = 1.25 * WRITE_AT_ONCE  # seconds after which a thread writes what the rank has not
_LONG = WRITE_AT_ONCE  # seconds of an evaluation that is worth waiting for the disk
_ROUNDING = 1e-8  # share by which a spreadsheet may have changed a point


class EvaluationTable:
    """Saves the evaluations of a search. The constructor and :meth:`close` are collective.

    Unless `always`, it stops after about a thousand if they take less than 100 us on average. A
    resumed run has `done` evaluations of each island in its checkpoint.

    Attributes
    ----------
    keeps : bool
        Whether evaluations are still saved; the same on all ranks that share an island.
    past : list of Record
        The evaluations before the checkpoint. Only rank 0 has them: they could fill a node.
    successes : ndarray, shape (m, dimension + values)
        The rows and values of those that have succeeded, on all ranks.
    infeasible_count : int
        How many of them have missed the constraints, on all ranks.
    stops : callable
        Returns whether the run is stopping. Evaluations that have not started then get the status
        `SKIPPED`, as they do after too many failures in a row.
    tally : Tally
        The failures of the island before this generation.
    """

    def __init__(
        self,
        folder: Path,
        comm: Communicator,
        columns: Columns,
        *,
        always: bool,
        done: Mapping[int, int],
    ) -> None:
        self._comm, self._always = comm, always
        self._columns = columns
        machines = comm.gather_texts(_machine())
        first = machines.index(machines[comm.rank])
        name = f"evaluations-{first}.csv" if first else "evaluations.csv"
        self._table = Table(
            self._columns, folder / name, is_shared=machines.count(machines[first]) > 1
        )
        self._island, self._generation, self.tally = 0, 0, evaluation.Tally()
        self._numbers: Sequence[int] = range(1, sys.maxsize)  # of the rows of a generation
        self._new: list[Record] = []  # not on the disk yet
        self._written = time.perf_counter()
        self._timer: threading.Timer | None = None  # set since the last `flush`
        self._writing = threading.Lock()
        self.stops: Callable[[], bool] = lambda: False
        records = self._open(leads=comm.rank == first)
        self._kept = len(records)  # the sum over the ranks counts the rows
        self.keeps, self._cost = True, Cost()
        self._share(records, done)
        self._stale = False  # whether the file has obsolete lines

    def _open(self, leads: bool) -> list[Record]:
        """Return the records so far on rank 0; the rank that `leads` a machine begins its file."""
        records = []
        with self._comm.raise_on_all_ranks():
            if self._comm.rank == 0:
                records = [one for one in self._table.open() if one.stage == "search"]
                if len(table_files(self._table.path.parent)) > 1:
                    self._table.merge()
        blind = blind_ranks(self._comm, self._table.path.parent) if self._comm.size > 1 else []
        self._is_shared = not blind
        self._is_blind = self._comm.rank in blind
        with self._comm.raise_on_all_ranks():
            if leads and not self._is_blind:
                nfs.refresh(self._table.path)  # rank 0 may have merged and removed it
                self._table.append([])
        return records

    def _share(self, records: list[Record], done: Mapping[int, int]) -> None:
        """Give all ranks what they need of the records of rank 0."""
        comm, columns = self._comm, self._columns
        ahead = [one for one in records if one.number > done.get(one.island, 0)]
        self._ahead = {one.key: one for one in broadcast_records(comm, ahead)}
        self.past = [one for one in records if one.number <= done.get(one.island, 0)]
        good = [one for one in self.past if one.values]
        timed = [one.seconds for one in records if one.seconds]
        own = [len(records), len(good), infeasible_records(self.past, columns.outputs), len(timed)]
        *counts, seconds = comm.gather_vectors([*own, sum(timed)])[0].tolist()
        count, successes, self.infeasible_count, timed_count = map(int, counts)
        if count < sum(done.values()):  # saving may have stopped
            self.judge(seconds, timed_count)
        width = columns.space.dimension
        self.successes = np.empty((successes, width + columns.outputs + columns.constrained))
        for line, one in zip(self.successes, good, strict=False):
            line[:width], line[width:] = one.row, one.values
        comm.broadcast(self.successes)

    def at(
        self, island: int, generation: int, numbers: Sequence[int], tally: evaluation.Tally
    ) -> None:
        """Set the island of the next rows, their generation and numbers, and its failures."""
        self._island, self._generation, self.tally = island, generation, tally
        self._numbers = numbers

    def evaluate(
        self, objective: evaluation.Objective, x: evaluation.Rows, first: int
    ) -> evaluation.Results:
        """Evaluate rows of a generation, which start at index `first` in it; local."""
        if not self.keeps or not len(x):
            with numbered(self._numbers[first:], self._island):
                return objective(x)
        known = self._recalled(x, first) if self._ahead else {}
        if not known:
            return self._evaluated(objective, x, range(first, first + len(x)))
        columns = np.full((len(x), objective.outputs + objective.constrained), np.nan)
        status = np.zeros(len(x), np.uint8)
        for i, record in known.items():
            columns[i] = record.values
        texts, seconds = {}, sum(record.seconds for record in known.values())
        extras = {i: record.extras for i, record in known.items() if record.extras}
        if rest := [i for i in range(len(x)) if i not in known]:
            new = self._evaluated(objective, x[rest], [first + i for i in rest])
            columns[rest], status[rest] = new.columns(), new.status
            texts, seconds = {rest[i]: text for i, text in new.texts.items()}, seconds + new.seconds
            extras |= {rest[i]: one for i, one in (new.extras or {}).items()}
        return evaluation.from_columns(columns, status, texts, seconds, objective, extras)

    def judge(self, seconds: float, count: int) -> None:
        """Stop saving if evaluations are too short; all ranks pass the sums of a generation."""
        self._cost.add(seconds, count)
        self.keeps = self._always or not self._cost.is_cheap

    def flush(self, *, sync: bool = False) -> None:
        """Write the evaluations that are not on the disk yet; local. Raises DataError."""
        self._written = time.perf_counter()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._write(sync)

    def _write(self, sync: bool = False) -> None:
        with self._writing:
            if not self._is_blind and (records := self._new[:]):
                self._table.append(records, sync=sync)
                self._kept += len(records)
                del self._new[: len(records)]

    def flush_all(self) -> None:
        """Do what `flush` does, also for the ranks that do not see the folder; collective."""
        if not self._is_shared:
            sent = gather_records(self._comm, self._new if self._is_blind else [])
            if self._is_blind:
                self._new.clear()
            if self._comm.rank == 0:
                self._new += sent
        with self._comm.raise_on_all_ranks():
            self.flush()

    def close(self) -> int:
        """Write the rest, and merge the files of all machines; return the number of lines."""
        self.flush_all()
        with self._comm.raise_on_all_ranks():
            if not self._is_blind:
                nfs.refresh(self._table.path)  # if a user has replaced it, lost rows follow now
                self._table.append([])
        kept, stale = self._comm.gather_vectors([self._kept, self._stale]).sum(axis=0)
        with self._comm.raise_on_all_ranks():
            if self._comm.rank == 0 and (stale or len(table_files(self._table.path.parent)) > 1):
                kept = self._table.merge()
        return int(self._comm.gather_scalars(kept)[0])

    def _recalled(self, x: evaluation.Rows, first: int) -> dict[int, Record]:
        """Return the records of the rows that are already in the table."""
        space, found = self._columns.space, {}
        for i, vector in enumerate(space.vectors(x, fixed=False)):
            record = self._ahead.get(("search", self._island, self._numbers[first + i]))
            if record is None:
                continue
            saved = space.vectors(record.row, fixed=False)
            # Failed evaluations are repeated: the cause may be gone.
            if record.values and np.allclose(saved, vector, rtol=_ROUNDING, atol=0):
                found[i] = record
            else:
                self._stale = True
        return found

    def _evaluated(
        self, objective: evaluation.Objective, x: evaluation.Rows, places: Sequence[int]
    ) -> evaluation.Results:
        """Evaluate rows, and save each as soon as it has a result."""
        if self.stops():
            return evaluation.without_values(objective, len(x))
        naming = numbered([self._numbers[place] for place in places], self._island)
        if not _has_observer(objective):
            with naming:
                results = objective(x)
            seconds, extras = results.seconds / len(x), results.extras or {}
            for i, values in enumerate(results.columns()):
                outcome = values, int(results.status[i]), results.texts.get(i, "")
                if results.status[i] != evaluation.SKIPPED:
                    self._keep(x[i], places[i], *outcome, seconds, extras.get(i))
            self._flush_if_due(results.seconds)
            return results

        known = np.full(places[-1] + 1, evaluation.SKIPPED, np.uint8)

        def keep(i: int, values: Any, status: int, cause: str, seconds: float, *own: Any) -> bool:
            self._keep(x[i], places[i], values, status, cause, seconds, *own)
            self._flush_if_due(seconds)
            known[places[i]] = status
            return not (self.stops() or (status and self.tally.is_exhausted_by(known)))

        objective.observer = keep
        try:
            with naming:
                return objective(x)
        finally:
            objective.observer = None

    def _keep(
        self,
        row: evaluation.Rows,
        place: int,
        values: Any,
        status: int,
        cause: str,
        seconds: float,
        extras: Extras | None = None,
    ) -> None:
        values = values.tolist()
        values = [] if status else values if isinstance(values, list) else [values]
        found = self._numbers[place], row.copy(), values, status, cause, seconds
        self._new.append(Record(*found, (), self._island, self._generation, extras=extras))

    def _flush_if_due(self, seconds: float) -> None:
        """Write after a call that has taken so long, or if the last write is old; else soon."""
        is_long = seconds >= _LONG
        if is_long or time.perf_counter() - self._written >= _PAUSE:
            # All ranks raise the error together, at the next checkpoint or at the end.
            with suppress(DataError, ConfigError):
                self.flush(sync=is_long)
        elif self._timer is None:
            self._timer = write_later(_OVERDUE, self._write)


def _has_observer(objective: evaluation.Objective) -> TypeGuard[evaluation.Scalar]:
    """Return whether an objective reports each row as a `Scalar` does."""
    return isinstance(objective, evaluation.Scalar) or hasattr(objective, "has_observer")


def _machine() -> str:
    """Return an ID of the machine: only ranks on the same one may append to the same file."""
    return system_files.read("/proc/sys/kernel/random/boot_id") or platform.node()
