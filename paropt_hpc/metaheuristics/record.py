"""The record of an evaluation, and the table of records as a CSV file."""

import csv
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import DataError
from paropt_hpc.metaheuristics.objectives.evaluation import Status
from paropt_hpc.metaheuristics.space import Binary, Categorical, Space

__all__ = ["Columns", "Record", "best_of", "lines_of", "table_files"]

Rows = NDArray[np.float64]
Line = list[str]

_FIRST = ["number", "island", "generation"]
_LABELS = {status.label: status for status in Status}
_NAME = re.compile(r"evaluations(-\d+)?\.csv")


@dataclass(frozen=True, eq=False)
class Record:
    """An evaluation that has ended."""

    number: int
    #: shape (dimension,), float64: a row of the space
    row: Rows
    #: of each objective, then the constraint violation, if constrained; empty if it failed
    values: Sequence[float]
    status: int = Status.OK
    #: why it failed
    cause: str = ""
    seconds: float = 0.0
    #: intermediate values: pairs of step and value
    reports: Sequence[tuple[int, float]] = ()
    island: int = 0
    generation: int = 0
    #: "search"; repeats of a noisy objective "select" the best point and "estimate" its value
    stage: str = "search"

    @property
    def key(self) -> tuple[str, int, int]:
        """What tells this evaluation from the others of its search."""
        return self.stage, self.island, self.number


class Columns:
    """The columns of a table of evaluations.

    Parameters
    ----------
    space : Space
    outputs : int
        Number of objectives.
    constrained : bool
        Whether there is a constraint violation.
    reports : bool
        Whether there may be intermediate values.

    Attributes
    ----------
    names : list of str
        Of the columns of a point: ``x[0]``, ``x[1]`` for a vector x; ``x0``, ``x1`` for one without
        a name.
    header : list of str
    point, values : slice
        Their columns in a line; the last three columns are status, cause and seconds.
    """

    def __init__(
        self,
        space: Space,
        outputs: int = 1,
        constrained: bool = False,
        reports: bool = False,
        *,
        maximize: bool | Sequence[bool] = False,
    ) -> None:
        self.space, self.outputs, self.constrained = space, outputs, constrained
        self.signs = np.where(np.broadcast_to(maximize, outputs), -1.0, 1.0)
        self.names: list[str] = []
        for name, variable in space.variables.items():
            each = f"{name}[{{}}]" if name else "x{}"
            size = variable.size
            self.names += [name or "x"] if size is None else [each.format(i) for i in range(size)]
        values = ["value"] if outputs == 1 else [f"value_{i + 1}" for i in range(outputs)]
        values += ["violation"] * constrained
        self.header = [*_FIRST, *self.names, *values, *["reports"] * reports]
        self.header += ["status", "cause", "seconds"]
        self.point = slice(3, 3 + len(self.names))
        self.values = slice(self.point.stop, self.point.stop + len(values))
        self._reports = reports

    def minimized(self, record: Record) -> Record:
        """Return a record as algorithms see it: smaller values are better."""
        if not record.values or -1 not in (signs := self.signs.tolist()):
            return record
        signed = [sign * value for sign, value in zip(signs, record.values, strict=False)]
        return replace(record, values=[*signed, *record.values[self.outputs :]])

    def points(self, rows: Rows) -> list[tuple[Any, ...]]:
        """Return the values of rows, shape (m, dimension), in the order of `names`."""
        decoded = self.space.decode_batch(rows)
        columns = []
        for values in map(decoded.get, self.space.variables) if self.space.named else [decoded]:
            columns += [values] if values.ndim == 1 else list(values.T)
        return list(zip(*(column.tolist() for column in columns), strict=True))

    def lines(self, records: Sequence[Record]) -> Iterator[list[Any]]:
        """Yield the cells of each record."""
        points = self.points(np.array([record.row for record in records]))
        for one, point in zip(records, points, strict=True):
            values: Sequence[Any] = one.values or [""] * (self.values.stop - self.values.start)
            reports = [" ".join(f"{step}:{value!r}" for step, value in one.reports)] * self._reports
            tail = Status(one.status).label, one.cause, f"{one.seconds:.6f}"
            yield [one.number, one.island, one.generation, *point, *values, *reports, *tail]

    def read(self, file: Path) -> list[Record]:
        """Return the records of a file; a line that a crash has truncated is skipped.

        Raises
        ------
        DataError
            If the file has other columns or invalid values.
        """
        with file.open(newline="", encoding="utf-8", errors="replace") as opened:
            header = next(csv.reader(opened), self.header)
        try:
            if header != self.header:
                raise ValueError(f"its columns are {', '.join(header)[:200]}")
            found: dict[tuple[int, int], Record] = {}
            for one in map(self.record, lines_of(file, len(header))):
                found.pop((one.island, one.number), None)  # a resumed search has repeated it
                found[one.island, one.number] = one
            return list(found.values())
        except (ValueError, KeyError) as error:
            raise DataError(f"{file} holds evaluations of another search: {error}") from None

    def record(self, line: Line) -> Record:
        """Return the record in a line."""
        reports = line[self.values.stop].split() if self._reports else []
        pairs = (pair.split(":") for pair in reports)
        return Record(
            number=int(line[0]),
            row=self._row(line[self.point]),
            values=[float(text) for text in line[self.values] if text],
            status=_LABELS[line[-3]],
            cause=line[-2],
            seconds=float(line[-1]),
            reports=[(int(step), float(value)) for step, value in pairs],
            island=int(line[1]),
            generation=int(line[2]),
        )

    def _row(self, texts: Line) -> Rows:
        """Return the row of a point."""
        row = np.empty(self.space.dimension)
        for name, variable in self.space.variables.items():
            columns = self.space.columns[name]
            cells = texts[columns]
            if isinstance(variable, Categorical):
                known = {str(choice): choice for choice in variable.choices}
                row[columns] = variable.encode(known.get(cells[0], cells[0]))
            elif isinstance(variable, Binary):
                row[columns] = variable.encode([text == "True" for text in cells])
            else:
                row[columns] = variable.encode([float(text) for text in cells])
        return self.space.clip(row)


def best_of(records: Sequence[Record]) -> Record | None:
    """Return the best record: by violation, value and number; None if all have failed."""
    done = [record for record in records if record.status == Status.OK]
    return min(done, key=lambda one: (*one.values[1:], one.values[0], one.number), default=None)


def table_files(folder: Path) -> list[Path]:
    """Return the files of all writers, ``evaluations.csv`` first."""
    named = [path for path in folder.glob("evaluations*.csv") if _NAME.fullmatch(path.name)]
    return sorted(named, key=lambda path: (len(path.name), path.name))


def lines_of(path: Path, width: int | None = None) -> Iterator[Line]:
    """Yield the lines of a file, except for its header and a line that a crash has truncated.

    Raises
    ------
    DataError
        If the file cannot be read.
    """
    try:
        with path.open(newline="", encoding="utf-8") as file:
            for line in csv.reader(file):
                if line and len(line) == (width or len(line)) and line[0].isdecimal():
                    yield line
    except (OSError, UnicodeDecodeError, csv.Error) as error:
        raise DataError(f"cannot read the evaluations in {path}: {error}") from None
