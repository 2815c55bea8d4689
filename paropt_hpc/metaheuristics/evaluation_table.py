"""The table of evaluations: each point with its value, on the disk soon after its evaluation.

The ranks of a machine append to one file. Each append is a single write of whole lines, so that
lines stay intact. The machine of rank 0 writes ``evaluations.csv``. Other machines write files such
as ``evaluations-8.csv`` if rank 8 is their first; these are merged when the run ends or resumes.

A resumed run reads finished evaluations from the table instead of repeating them.
"""

import csv
import io
import itertools
import json
import platform
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DataError
from paropt_hpc.metaheuristics.objectives.evaluation import (
    SKIPPED,
    Objective,
    Results,
    Rows,
    Scalar,
    Status,
    Tally,
    from_columns,
)
from paropt_hpc.metaheuristics.record import Columns, Line, Record, lines_of, table_files
from paropt_hpc.metaheuristics.space import Space
from paropt_hpc.runs import replacing
from paropt_hpc.runs.files import append

__all__ = ["EvaluationTable", "has_values", "remove_tables"]

_PAUSE = 0.5  # seconds between two writes of a rank
_LONG = 0.01  # seconds; longer evaluations are written at once
_CHEAP = 1e-4  # seconds; saving shorter evaluations takes more than a tenth of their time
_FREE = 1000  # evaluations that are saved however short they are
_OK = Status.OK.label


class EvaluationTable:
    """Saves the evaluations of a search. The constructor and :meth:`close` are collective.

    Parameters
    ----------
    folder : Path
        Where the files are, the same on all ranks.
    comm : Communicator
    space : Space
    objective : Objective
        Its number of values determines the columns.
    always : bool
        Save every evaluation. Otherwise stop after about a thousand if they take less than 100 us
        on average.
    done : mapping of int to int, optional
        For a resumed run: the number of evaluations of each island in the checkpoint. Without it
        the table starts empty.

    Attributes
    ----------
    keeps : bool
        Whether evaluations are still saved; the same on all ranks that share an island.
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
        space: Space,
        objective: Objective,
        *,
        always: bool = False,
        done: Mapping[int, int] | None = None,
    ) -> None:
        self._comm, self._always = comm, always
        self._columns = Columns(space, objective.outputs, objective.constrained)
        self._all = folder / "evaluations.csv"
        machines = comm.gather_texts(_machine())
        first = machines.index(machines[comm.rank])
        self._path = folder / f"evaluations-{first}.csv" if first else self._all
        self._place, self.tally = (0, 0, 0), Tally()
        self._new: list[Record] = []  # not on the disk yet
        self._torn = False  # whether the last write has failed
        self._written = time.perf_counter()
        self._kept = 0  # lines that this rank has written
        self._seconds, self._count = 0.0, 0
        self.stops: Callable[[], bool] = lambda: False
        ahead: list[Line] = []
        with comm.raise_on_all_ranks():
            if comm.rank == 0:
                ahead = self._begin(done or {})
        kept, ahead = json.loads(comm.gather_texts(json.dumps([self._kept, ahead]))[0])
        self.keeps = always or kept - len(ahead) == sum((done or {}).values())
        self._known = {_key(line): line for line in ahead}
        self._stale = False  # whether the file has obsolete lines

    def _begin(self, done: Mapping[int, int]) -> list[Line]:
        """Keep the evaluations before the checkpoint, and return the successful ones after it."""
        ahead = []

        def wanted(line: Line) -> bool:
            island, number = _key(line)
            if number <= done.get(island, 0):
                return True
            # Failed evaluations are repeated: the cause may be gone.
            if island in done and line[-3] == _OK:
                ahead.append(line)
                return True
            return False

        self._kept = self._rewrite(wanted)
        return ahead

    def at(self, island: int, generation: int, before: int, tally: Tally) -> None:
        """Set the island of the next rows, their generation, and its earlier evaluations."""
        self._place, self.tally = (island, generation, before), tally

    def evaluate(self, objective: Objective, x: Rows, first: int) -> Results:
        """Evaluate rows of a generation, which start at index `first` in it; local."""
        if not self.keeps or not len(x):
            return objective(x)
        known = self._recalled(x, first) if self._known else {}
        if not known:
            return self._evaluated(objective, x, range(first, first + len(x)))
        columns, status = self._nothing(len(x)), np.zeros(len(x), np.uint8)
        for i, line in known.items():
            columns[i] = self._columns.record(line).values
        texts, seconds = {}, sum(float(line[-1]) for line in known.values())
        if rest := [i for i in range(len(x)) if i not in known]:
            new = self._evaluated(objective, x[rest], [first + i for i in rest])
            columns[rest], status[rest] = new.columns(), new.status
            texts, seconds = {rest[i]: text for i, text in new.texts.items()}, seconds + new.seconds
        return from_columns(columns, status, texts, seconds, objective)

    def judge(self, seconds: float, count: int) -> None:
        """Stop saving evaluations if they are too short.

        Parameters
        ----------
        seconds : float
            Duration of the last generation, summed over all ranks; the same on all ranks.
        count : int
            Number of its evaluations.
        """
        self._seconds += seconds
        self._count += count
        if not self._always and self._count >= _FREE and self._seconds < _CHEAP * self._count:
            self.keeps = False

    def flush(self) -> None:
        """Write the evaluations that are not on the disk yet; local.

        Raises
        ------
        DataError
            If the file cannot be written.
        """
        self._written = time.perf_counter()
        if not self._new:
            return
        text = io.StringIO()
        csv.writer(text, lineterminator="\n").writerows(self._columns.lines(self._new))
        # A failed write may have left half a line, which `close` removes.
        lines = "\n" * self._torn + text.getvalue()
        self._stale, self._torn = self._stale or self._torn, True
        append(self._path, lines)
        self._torn = False
        self._kept += len(self._new)
        self._new.clear()

    def close(self) -> int:
        """Write the rest, and merge the files of all machines; return the number of lines."""
        with self._comm.raise_on_all_ranks():
            self.flush()
        kept, stale = self._comm.gather_vectors([self._kept, self._stale]).sum(axis=0)
        with self._comm.raise_on_all_ranks():
            if self._comm.rank == 0 and (stale or len(table_files(self._all.parent)) > 1):
                kept = self._rewrite(lambda line: True)
        return int(self._comm.gather_scalars(kept)[0])

    def _recalled(self, x: Rows, first: int) -> dict[int, Line]:
        """Return the lines of the rows that are already in the table."""
        island, _, before = self._place
        found = {}
        for i, point in enumerate(self._columns.points(x)):
            line = self._known.pop((island, before + first + i + 1), None)
            if line is not None and line[self._columns.point] == list(map(str, point)):
                found[i] = line
            elif line is not None:
                self._stale = True
        return found

    def _evaluated(self, objective: Objective, x: Rows, places: Sequence[int]) -> Results:
        """Evaluate rows, and save each as soon as it has a result."""
        if self.stops():
            skipped = np.full(len(x), SKIPPED, np.uint8)
            return from_columns(self._nothing(len(x)), skipped, {}, 0.0, objective)
        if not isinstance(objective, Scalar):
            results = objective(x)
            for i, values in enumerate(results.columns()):
                outcome = values, int(results.status[i]), results.texts.get(i, "")
                self._keep(x[i], places[i], *outcome, results.seconds / len(x))
            return results

        known = np.full(places[-1] + 1, SKIPPED, np.uint8)

        def keep(i: int, values: Any, status: int, cause: str, seconds: float) -> bool:
            self._keep(x[i], places[i], values, status, cause, seconds)
            known[places[i]] = status
            return not (self.stops() or (status and self.tally.is_exhausted_by(known)))

        objective.observer = keep
        try:
            return objective(x)
        finally:
            objective.observer = None

    def _keep(
        self, row: Rows, place: int, values: Any, status: int, cause: str, seconds: float
    ) -> None:
        island, generation, before = self._place
        values = values.tolist()
        values = [] if status else values if isinstance(values, list) else [values]
        number = before + place + 1
        self._new.append(
            Record(number, row.copy(), values, status, cause, seconds, (), island, generation)
        )
        if seconds > _LONG or time.perf_counter() - self._written > _PAUSE:
            # All ranks raise the error together, at the next checkpoint or at the end.
            with suppress(DataError):
                self.flush()

    def _nothing(self, rows: int) -> Rows:
        """Return NaN as the values of rows without a result."""
        return np.full((rows, self._columns.outputs + self._columns.constrained), np.nan)

    def _rewrite(self, wanted: Callable[[Line], bool]) -> int:
        """Merge the wanted lines of all files into one; return their number.

        Of several lines with one number only the last is kept: a resumed run has repeated it.
        """
        files, width, count = table_files(self._all.parent), len(self._columns.header), 0
        last = {_key(line): i for i, line in enumerate(_lines(files, width))}
        with replacing(self._all) as raw:
            text = io.TextIOWrapper(raw, encoding="utf-8", newline="")
            writer = csv.writer(text, lineterminator="\n")
            writer.writerow(self._columns.header)
            for i, line in enumerate(_lines(files, width)):
                if last[_key(line)] == i and wanted(line):
                    writer.writerow(line)
                    count += 1
            text.detach()  # flushes it, and leaves the file open
        for path in files:
            if path != self._all:
                path.unlink()
        return count


def has_values(folder: Path) -> bool:
    """Return whether a folder has a table with a successful evaluation, or of another search."""
    files = table_files(folder)
    for path in files:
        with path.open(encoding="utf-8") as file:
            first = file.readline()
        if first and not first.startswith("number,island,generation,"):
            return True
    return any(len(line) > 2 and line[-3] == _OK for line in _lines(files))


def remove_tables(folder: Path) -> None:
    """Remove the tables of an earlier search."""
    for path in table_files(folder):
        path.unlink()


def _lines(files: list[Path], width: int | None = None) -> Iterator[Line]:
    return itertools.chain.from_iterable(lines_of(path, width) for path in files)


def _key(line: Line) -> tuple[int, int]:
    return int(line[1]), int(line[0])


def _machine() -> str:
    """Return an ID of the machine: only ranks on the same one may append to the same file."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="utf-8")
    except OSError:
        return platform.node()
