"""The record of an evaluation, and its row in a table."""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress, islice, repeat
from operator import eq
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.metaheuristics.history.csv_cells import Choices
from paropt_hpc.metaheuristics.history.csv_dialect import Dialect, Row, Sheet, as_text
from paropt_hpc.metaheuristics.history.csv_rows import Header, Reader, content_of
from paropt_hpc.metaheuristics.history.large_files import Content, start_of
from paropt_hpc.metaheuristics.objectives.evaluation import Status
from paropt_hpc.metaheuristics.objectives.extra_outputs import Extras
from paropt_hpc.metaheuristics.space import Categorical, Rows, Space
from paropt_hpc.runs.file_errors import listing
from paropt_hpc.runs.memory_check import holding

Key = tuple[str, int, int]

_BATCH = 64  # rows whose cells are in memory at a time
_HEADLESS = re.compile(rb"\n?\d+,\d+,\d+,")
_LABELS = [status.label for status in Status]
_NAME = re.compile(r"evaluations(-\d+)?\.csv")


@dataclass(eq=False)  # a frozen one takes six times as long to create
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
    #: "search"; repeats of a noisy objective "select" the best point and "estimate" its value;
    #: those of least squares "fit" measurements
    stage: str = "search"
    #: the entries beside "value", if the objective has returned a dict
    extras: Extras | None = None

    @property
    def key(self) -> Key:
        """What tells this evaluation from the others of its search."""
        return self.stage, self.island, self.number

    @property
    def failed(self) -> bool:
        """Whether it has neither returned a value nor been pruned or left out."""
        return self.status not in (Status.OK, Status.PRUNED, Status.INFEASIBLE)


class Columns(Header):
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
    maximize : bool or sequence of bool
        Whether larger values are better, for all objectives or for each.
    noisy : bool
        Whether there may be stages after the search, see `Record.stage`.

    Attributes
    ----------
    names : list of str
        Of the columns of a point: ``x[0]``, ``x[1]`` for a vector x; ``x0``, ``x1`` for one without
        a name.
    header : list of str
    signs : ndarray, shape (outputs,)
        -1 for an objective that is maximised, else 1.
    point, values : slice
        Their columns in a line; the last three columns are status, cause and seconds.
    """

    @whole_numbers
    def __init__(
        self,
        space: Space,
        outputs: int = 1,
        constrained: bool = False,
        reports: bool = False,
        *,
        maximize: bool | Sequence[bool] = False,
        noisy: bool = False,
    ) -> None:
        super().__init__(space, outputs, constrained, ["reports"] * reports + ["stage"] * noisy)
        self.signs = np.where(np.broadcast_to(maximize, outputs), -1.0, 1.0)
        self._reports, self._noisy = reports, noisy
        self._choices = {
            space.columns[name].start: Choices(variable.choices).cells
            for name, variable in space.variables.items()
            if isinstance(variable, Categorical)
        }

    def minimized(self, record: Record) -> Record:
        """Return a record as algorithms see it: smaller values are better."""
        if not record.values or -1 not in (signs := self.signs.tolist()):
            return record
        signed = [sign * value for sign, value in zip(signs, record.values, strict=False)]
        copy = Record(**vars(record))  # far quicker than `replace`
        copy.values = [*signed, *record.values[self.outputs :]]
        return copy

    def rank(self, record: Record) -> tuple[float, ...]:
        """Return the sort key of a success with one objective: violation, value, number."""
        return *record.values[1:], self.signs[0] * record.values[0], record.number

    def best(self, records: Iterable[Record]) -> Record | None:
        """Return the best record; None if all have failed, or if there are several objectives."""
        done = [one for one in records if not one.status] if self.outputs == 1 else []
        if len(done) > 2 and not self.constrained:  # far quicker than a key for each
            values = [one.values[0] for one in done]
            best = min(values) if self.signs[0] > 0 else max(values)
            done = [*compress(done, map(eq, values, repeat(best)))]
        return min(done, key=self.rank, default=None)

    def best_of_each(self, records: Iterable[Record]) -> list[Record]:
        """Return the best success of each objective, without repetitions."""
        done, k = [one for one in records if one.values], self.outputs

        def best(i: int, sign: float) -> Record:
            return min(done, key=lambda one: (*one.values[k:], sign * one.values[i], one.number))

        return [*dict.fromkeys(map(best, range(k), self.signs.tolist()))] if done else []

    def reaches(self, record: Record | None, target: float | None) -> bool:
        """Return whether a record is feasible, and at least as good as a target."""
        if record is None or target is None or any(record.values[1:]):
            return False
        return bool(self.signs[0] * record.values[0] <= self.signs[0] * target)

    def points(self, rows: Rows) -> list[tuple[Any, ...]]:
        """Return the values of rows, shape (m, dimension), in the order of `names`."""
        if self.space.is_plain:
            return [*map(tuple, self.space.clip(rows).tolist())]
        decoded = self.space.decode_batch(rows)
        columns: list[Any] = []
        for values in map(decoded.get, self.space.variables) if self.space.named else [decoded]:
            columns += [values.tolist()] if values.ndim == 1 else values.T.tolist()
        return list(zip(*columns, strict=True))

    def lines(self, records: Sequence[Record]) -> Iterator[list[Any]]:
        """Yield the cells of each record, without its extras."""
        rows = np.array([record.row for record in records]).reshape(-1, self.space.dimension)
        chosen = self.space.vectors(rows, fixed=False)[:, [*self._choices]].astype(int).tolist()
        fixed = [one.cells[0] for one in self.fixed]
        for one, point, indices in zip(records, self.points(rows), chosen, strict=True):
            line = [one.number, one.island, one.generation, *point, *fixed]
            for (column, cells), index in zip(self._choices.items(), indices, strict=True):
                line[self.point.start + column] = cells[index]
            status = one.status
            if self.skips and any(violation := one.values[self.outputs :]):
                line, status = [*line, *[""] * self.outputs, *violation], Status.INFEASIBLE
            else:
                line += one.values or [""] * (self.values.stop - self.values.start)
            if self._reports:
                pairs = (f"{step}:{value!r}" for step, value in one.reports)
                line.append(as_text(" ".join(pairs)) if one.reports else "")
            line += [one.stage] * self._noisy
            line += _LABELS[status], one.cause and as_text(one.cause), _Seconds(one.seconds)
            yield line

    def read(self, file: Path) -> list[Record]:
        """Return the records of a file; a line that a crash has truncated is skipped.

        Raises
        ------
        DataError
            If a column is missing or a cell is invalid; it names the line.
        """
        return latest(self.parse(content_of(file), file)[1].values())

    def stream(self, file: Path) -> Iterator[Record]:
        """Yield the records of all lines of a file, also repeated ones; raises as `read`."""
        return (one for _, one in _records(self._reader(content_of(file), file)))

    def parse(self, content: Content, file: Path) -> tuple[Reader, dict[int, Record]]:
        """Return a reader of the content of a file, and its records by line; raises as `read`."""
        reader = self._reader(content, file)
        with holding(file, "check that it is the table of this search"):
            records = dict(_records(reader))
        # Only populations repeat a success, if a resumed run takes another way.
        if self._reports and _may_repeat(records.values()):
            _check_unique(reader, records)
        return reader, records

    def _reader(self, content: Content, file: Path) -> Reader:
        if file.name != "evaluations.csv" and _HEADLESS.match(start_of(content)):
            # Earlier releases wrote no header into the files of further machines.
            whole = content if isinstance(content, bytes) else content.read(0, len(content))
            content = Dialect().line(self.header).encode() + whole
        reader = Reader.of(self, content, file)
        if content:
            reader.require("number", "status", "stage", *["island"] * (not self._reports))
        reader.check_rest()
        return reader

    def record(self, line: list[str]) -> Record:
        """Return the record in a line, whose cells are in the order of `header`."""
        row = Row(1, line, "")
        reader = Reader(self, Sheet(Dialect(), "", self.header, [row], ()), "the table")
        return Record(row=reader.points([row])[0], **reader.fields(row))


class _Seconds(float):
    """A duration, which is written in whole microseconds."""

    def __str__(self) -> str:
        return f"{self:.6f}"


def _records(reader: Reader) -> Iterator[tuple[int, Record]]:
    """Yield the line and the record of each row."""
    rows = (r for r in reader.sheet.rows if not (reader.is_remark(r) or reader.is_cut_off(r)))
    while batch := [*islice(rows, _BATCH)]:
        fields = [reader.fields(row) for row in batch]
        for row, point, rest in zip(batch, reader.points(batch), fields, strict=True):
            yield row.line, Record(row=point, **rest)


def _may_repeat(records: Collection[Record]) -> bool:
    """Return False if all keys differ. A dict of the keys would be larger than the table."""
    hashes = np.sort(np.fromiter((hash(one.key) for one in records), np.int64, len(records)))
    return bool((hashes[1:] == hashes[:-1]).any())


def _check_unique(reader: Reader, records: dict[int, Record]) -> None:
    """Raise if two different successes have the same number."""
    lines: dict[Key, int] = {}
    for own, one in records.items():
        if one.values and (line := lines.setdefault(one.key, own)) != own:
            other = records[line]
            if one.values != other.values or not np.array_equal(one.row, other.row):
                raise reader.fault(Row(own, [], ""), f"line {line} has the number {one.number} too")


def latest(records: Iterable[Record]) -> list[Record]:
    """Return the records without those that a resumed search has repeated.

    A failure never replaces a success: the rows may have been sorted.
    """
    if not _may_repeat(records := [*records]):
        return records
    found: dict[Key, Record] = {}
    for one in records:
        before = found.get(one.key)
        if before is None or before.failed or not one.failed:
            found.pop(one.key, None)
            found[one.key] = one
    return list(found.values())


def best_of(records: Sequence[Record]) -> Record | None:
    """Return the best record: by violation, value and number; None if all have failed."""
    done = [record for record in records if record.status == Status.OK]
    return min(done, key=lambda one: (*one.values[1:], one.values[0], one.number), default=None)


def table_files(folder: Path) -> list[Path]:
    """Return the files of all writers, ``evaluations.csv`` first."""
    named = [path for path in listing(folder, "evaluations*.csv") if _NAME.fullmatch(path.name)]
    return sorted(named, key=lambda path: (len(path.name), path.name))
