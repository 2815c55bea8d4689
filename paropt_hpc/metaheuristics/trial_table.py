"""The table of a search by a sampler, which saves each evaluation as soon as it has ended.

Several searches may share a table, such as the tasks of a job array. Each appends to a separate
file, such as ``evaluations-3.csv``, and reads the files of the others.
"""

import csv
import io
import os
from collections.abc import Sequence
from pathlib import Path

from paropt_hpc.errors import DataError
from paropt_hpc.metaheuristics.objectives.evaluation import Status
from paropt_hpc.metaheuristics.record import Columns, Record, table_files

__all__ = ["TrialTable"]


class TrialTable:
    """Records in the order in which they ended; rank 0 only.

    Parameters
    ----------
    columns : Columns
    path : Path, optional
        The file for new records, see `table_files`. Default: they are in memory only.
    resume : bool
        Continue with the records in the folder, except for failures after the last success;
        otherwise there must be none.

    Attributes
    ----------
    records : list of Record
        The records of all files.

    Raises
    ------
    DataError
        If a file cannot be written or read, or if there are records without `resume`.
    """

    def __init__(self, columns: Columns, path: Path | None = None, *, resume: bool = False) -> None:
        self.columns, self.path = columns, path
        self.records: list[Record] = []
        self._read = 0  # bytes of the other files
        if path is None:
            return
        self.records = [one for file in table_files(path.parent) for one in columns.read(file)]
        if self.records and not resume:
            raise DataError(
                f"{path.parent} already holds {len(self.records)} evaluations; continue with "
                "--resume, or name another folder"
            )
        while self.records and self.records[-1].status not in (Status.OK, Status.PRUNED):
            self.records.pop()  # is repeated, since the cause may be gone
        kept = _drop_torn_line(path)
        # Even without lines to write: a file that is not writable must fail before the first trial.
        self._append([] if kept else [columns.header])

    def refresh(self) -> list[Record]:
        """Add the new records of other searches, and return them."""
        if self.path is None:
            return []
        others = [file for file in table_files(self.path.parent) if file != self.path]
        size = sum(file.stat().st_size for file in others)
        if size == self._read:
            return []
        self._read = size
        known = {record.number for record in self.records}
        new = [one for file in others for one in self.columns.read(file) if one.number not in known]
        self.records += new
        return new

    def add(self, record: Record) -> None:
        """Append a record; it is on the disk when this returns."""
        self.records.append(record)
        if self.path is not None:
            self._append(list(self.columns.lines([record])))

    def _append(self, lines: Sequence[Sequence[object]]) -> None:
        assert self.path is not None
        text = io.StringIO()
        csv.writer(text, lineterminator="\n").writerows(lines)
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            with self.path.open("ab") as file:
                file.write(text.getvalue().encode())
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            raise DataError(
                f"cannot write the evaluations to {self.path}: {error.strerror}"
            ) from None


def _drop_torn_line(path: Path) -> int:
    """Remove an incomplete last line, left by a crash; return the remaining number of bytes."""
    if not path.exists():
        return 0
    whole = path.read_bytes().rfind(b"\n") + 1
    os.truncate(path, whole)
    return whole
