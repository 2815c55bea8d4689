"""The format of a table of evaluations: the names of its columns, and what its rows mean.

Columns are found by name. A row is an evaluation, a remark of the user, or the beginning of an
evaluation that a crash has cut off. Any other row is refused with its line.

The extras of an objective get their columns as they appear. A file beside the table lists
these, which tells them from the columns that a user has added. Without it, their place does.
"""

import json
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from paropt_hpc._util import nfs
from paropt_hpc._util.decimal_numbers import (
    AmbiguousNumber,
    StatedMark,
    decimal_marks,
    parse_number,
)
from paropt_hpc.errors import DataError
from paropt_hpc.metaheuristics.history import csv_cells
from paropt_hpc.metaheuristics.history.csv_dialect import Dialect, Row, Sheet, as_text, parse_sheet
from paropt_hpc.metaheuristics.history.large_files import BLOCK, Content, LargeFile, on_table
from paropt_hpc.metaheuristics.objectives.evaluation import Status
from paropt_hpc.metaheuristics.objectives.extra_outputs import Extras
from paropt_hpc.metaheuristics.space import Rows, Space
from paropt_hpc.runs.file_errors import read_if_exists
from paropt_hpc.runs.files import remove, write_atomically
from paropt_hpc.runs.formats import Format
from paropt_hpc.runs.memory_check import holding

_T = TypeVar("_T")
_FIRST = ["number", "island", "generation"]
_LAST = ["status", "cause", "seconds"]
_STATUS = {status.label.casefold(): status for status in Status}
_MISSING = {"", "-", "nan", "na", "n/a", "#n/a", "none", "null", "inf", "-inf"}
_STAGES = ("search", "select", "estimate", "fit")
_RESERVED = "value", "violation", "reports", "stage"  # another search may read this table
_MAX_NAME = 200  # characters in the name of an extra's column
_EXTRAS = Format("list of extra columns")


class Header:
    """The names of the columns; see `Columns` for parameters and attributes."""

    #: Whether the search evaluates no infeasible point. Its algorithm ranks such a point by the
    #: violation, and gets 0 in place of a value; the table has no value and a status of its own.
    skips = False

    def __init__(self, space: Space, outputs: int, constrained: bool, extra: list[str]) -> None:
        self.space, self.outputs, self.constrained = space, outputs, constrained
        self.names = [
            column for name, one in space.variables.items() for column in _names(name, one.size)
        ]
        self.fixed: list[csv_cells.Choices] = []
        variables = list(self.names)
        for name, value in space.fixed.items():
            each = value.ravel().tolist() if isinstance(value, np.ndarray) else None
            variables += _names(name, None if each is None else len(each))
            self.fixed += [csv_cells.Choices([one]) for one in each or [value]]
        values = ["value"] if outputs == 1 else [f"value_{i + 1}" for i in range(outputs)]
        values += ["violation"] * constrained
        after = [*values, *extra, *_LAST]
        own = {*_FIRST, *after}
        unique = [f"space.{name}" if name in own else as_text(name) for name in variables]
        self.header = [*_FIRST, *unique, *after]
        self._bare = [*_FIRST, *variables, *after]  # as users and earlier releases write them
        self.point = slice(3, 3 + len(self.names))
        self.values = slice(3 + len(variables), 3 + len(variables) + len(values))
        #: index of each column that is no variable
        self.own = {name: self.header.index(name) for name in own}

    @cached_property
    def parsers(self) -> list[csv_cells.Parser]:
        """A parser for each column of the point."""
        variables = self.space.variables.values()
        return [
            parser for one in variables for parser in [csv_cells.parser_of(one)] * (one.size or 1)
        ]

    @cached_property
    def words(self) -> set[str]:
        """The names and choices that a table can have."""
        choices = (c for one in self.space.variables.values() for c in getattr(one, "choices", ()))
        return {*map(str, (*self._bare, *choices, *(one.cells[0] for one in self.fixed)))}

    @cached_property
    def _simplified(self) -> set[str]:
        return {_simple(name) for name in self.header}

    def count_known(self, cells: list[str]) -> int:
        """Return how many names of columns are among some cells."""
        return len(self._simplified.intersection(map(_simple, cells)))

    def places(self, cells: list[str]) -> list[int | None]:
        """Return where each column is in a header, or None; ValueError if one is there twice."""
        places: list[int | None] = [None] * len(self.header)
        changed = {name.casefold() for name in set(self.header).difference(self._bare)}
        renamed = any(cell.casefold() in changed for cell in [*cells, *map(str.strip, cells)])
        names = self.header if renamed else self._bare
        spellings: tuple[Callable[[str], str], ...] = (str, str.strip, _simple)
        for spell in spellings:
            taken = set(places)
            free: dict[str, list[int]] = {}
            for place, cell in enumerate(cells):
                if place not in taken:
                    free.setdefault(spell(cell), []).append(place)
            wanted = {i: spell(name) for i, name in enumerate(names) if places[i] is None}
            counts = Counter(wanted.values())
            for i, name in wanted.items():
                if len(found := free.get(name, [])) > counts[name]:
                    raise ValueError(f"there are {len(found)} columns {name!r}")
                places[i] = found.pop(0) if found else None
        return places


def _names(name: str, size: int | None) -> list[str]:
    if size is None:
        return [name or "x"]
    return [f"{name}[{i}]" if name else f"x{i}" for i in range(size)]


def _simple(name: str) -> str:
    return unicodedata.normalize("NFC", name).strip().removeprefix("'").casefold()


@dataclass(frozen=True)
class Layout:
    """How rows are written to a file, which a user may have rearranged."""

    #: the text before the first row
    head: str
    dialect: Dialect = field(default_factory=Dialect)
    #: for each column of the file its index in `Header.header`, None for one of the user
    order: Sequence[int | None] | None = None
    #: the column of the file for each key of the extras
    extras: Mapping[str, int] = field(default_factory=dict)

    def text(
        self, lines: Iterable[list[Any]], extras: Iterable[Extras | None], numbers: int = 0
    ) -> str:
        """Return lines in the order of `Header.header`, with their extras, as text of this file.

        Each begins with so many finite `numbers`.
        """
        if (order := self.order) is not None:
            numbers *= [*order[:numbers]] == [*range(numbers)]
            ends = order[numbers:]
            lines = (
                line[:numbers] + ["" if i is None else line[i] for i in ends] for line in lines
            )
        lines = map(self._filled, lines, extras) if self.extras else lines
        return self.dialect.lines(lines, numbers)

    def _filled(self, line: list[Any], extras: Extras | None) -> list[Any]:
        for key, extra in (extras or {}).items():
            if key in self.extras:
                line[self.extras[key]] = csv_cells.extra_cell(extra)
        return line


class Reader:
    """Interprets the rows of a file; all methods raise DataError with `source`, line and column."""

    _decimal_setting = ""

    def __init__(self, columns: Header, sheet: Sheet, source: str) -> None:
        self.columns, self.sheet, self.source = columns, sheet, source
        try:
            self.places = columns.places(sheet.header)
        except ValueError as error:
            raise self.fault(Row(len(sheet.head.splitlines()), [], ""), str(error)) from None
        self._ours = {place: i for i, place in enumerate(self.places) if place is not None}
        self.extras: dict[str, int] = {}  # the column of each key of the extras
        self._listed: set[int] = set()  # those of them that certainly hold no notes
        point = zip(self.places[columns.point], columns.space.kinds, strict=True)
        numeric = [place for place, kind in point if kind == "real"]
        numeric += [*self.places[columns.values], self.places[-1]]
        self.row_count = 0
        self._marks = decimal_marks(self._counted_cells(numeric), sheet.dialect.separator)

    def _counted_cells(self, places: list[int | None]) -> Iterator[list[str]]:
        for row in self.sheet.rows:
            self.row_count += 1
            yield [_at(row, place) for place in places]

    @classmethod
    def of(cls, columns: Header, content: Content, source: Path) -> "Reader":
        """Return the reader of the content of a file."""
        sheet = parse_sheet(content, str(source), columns.count_known, columns.words)
        reader = cls(columns, sheet, str(source))
        if len(reader._ours) == len(sheet.header):
            return reader
        if (names := extra_names(source)) is None:
            reader.extras = reader._before_status()
            return reader
        if not all(map(str.isascii, names.values())):  # they may show the code page
            words = columns.words.union(names.values())
            sheet = parse_sheet(content, str(source), columns.count_known, words)
            reader = cls(columns, sheet, str(source))
        others = [pair for pair in enumerate(sheet.header) if pair[0] not in reader._ours]
        places = {_simple(cell): place for place, cell in reversed(others)}
        found = ((key, places.get(_simple(name))) for key, name in names.items())
        reader.extras = {key: place for key, place in found if place is not None}
        reader._listed = {*reader.extras.values()}
        return reader

    def _before_status(self) -> dict[str, int]:
        """Return the further columns just before the status, if all of ours are in their order."""
        header, first, status = self.sheet.header, len(self.places) - len(_LAST), self.places[-3]
        if status is None or self.places != [*range(first), *range(status, status + len(_LAST))]:
            return {}
        found: dict[str, int] = {}
        taken = {*map(_simple, ("", *_RESERVED, *self.columns.header))}
        for place in range(first, status):
            key = header[place].removeprefix("'")
            while key.startswith("extra.") and _simple(key.removeprefix("extra.")) in taken:
                key = key.removeprefix("extra.")
            found.setdefault(key, place)
            taken.add(_simple(header[place]))
        return found

    def use_decimal(self, mark: str | None, setting: str) -> None:
        """Take the decimal mark of a setting; if that is not set, messages offer it."""
        self._marks, self._decimal_setting = StatedMark(mark) if mark else self._marks, setting

    @property
    def layout(self) -> Layout:
        """How to write further rows."""
        order = [self._ours.get(place) for place in range(len(self.sheet.header))]
        is_ours = order == [*range(len(self.places))]
        dialect = replace(self.sheet.dialect, decimal="," if self._marks == "," else ".")
        return Layout(self.sheet.head, dialect, None if is_ours else order, self.extras)

    def name_extras(self, keys: Iterable[str]) -> list[str]:
        """Return names for further columns of extras, and list them beside the file."""
        header = self.sheet.header
        taken = {*map(_simple, ("", *_RESERVED, *self.columns.header, *header))}
        names = {}
        for key in keys:
            name = self.sheet.dialect.encodable(" ".join(key.split())[:_MAX_NAME])
            while _simple(as_text(name)) in taken:
                name = f"extra.{name}"
            names[key] = as_text(name)
            taken.add(_simple(names[key]))
        listed = {key: header[place] for key, place in self.extras.items()} | names
        text = json.dumps(_EXTRAS.stamped({"columns": listed}))
        write_atomically(_extras_files(Path(self.source))[0], text + "\n")
        return [*names.values()]

    def require(self, *names: str) -> None:
        """Raise unless the file has the columns of point and values, and those of `names`."""
        columns, indices = self.columns, range(len(self.places))
        needed = [columns.own[name] for name in names if name in columns.own]
        needed += [*indices[columns.point], *indices[columns.values]]
        if missing := [columns.header[i] for i in needed if self.places[i] is None]:
            if len(self.sheet.header) == 1 and "," in self.sheet.header[0]:
                raise DataError(
                    f"{self.source} has all of its header in one cell; split the cells at the "
                    "commas (Text to Columns), and save it again"
                )
            raise DataError(
                f"{self.source} holds evaluations of another search: its columns are "
                f"{', '.join(self.sheet.header)[:200]}; add {', '.join(missing)[:200]} "
                f"in line {max(1, len(self.sheet.head.splitlines()))}, or use another table"
            )

    def fault(self, row: Row, text: str) -> DataError:
        """Return the error that refuses a row."""
        return DataError(
            f"{self.source}, line {row.line}: {text}; correct this line, the file is unchanged"
        )

    def text(self, row: Row, name: str) -> str:
        """Return the cell of a column that is no variable; empty if there is no such column."""
        index = self.columns.own.get(name)
        return "" if index is None else _at(row, self.places[index])

    def parse(self, row: Row, index: int, parser: Callable[[str, str], _T]) -> _T:
        """Return the meaning of a cell; the cause of an error is that of the parser."""
        try:
            return parser(_at(row, self.places[index]), self._marks)
        except ValueError as error:
            text = f"{self.columns.header[index]} {error}"
            if isinstance(error, AmbiguousNumber) and self._decimal_setting:
                text += f"; set {self._decimal_setting} to '.' or ','"
                raise DataError(f"{self.source}, line {row.line}: {text}") from error
            raise self.fault(row, text) from error

    def is_remark(self, row: Row) -> bool:
        """Return whether a row has only notes, words such as units, or the header once more."""
        filled = [text for place in self._ours if (text := _at(row, place).strip())]
        if len(filled) != 1:
            return not any(map(str.isdigit, "".join(filled))) or row.cells == self.sheet.header
        # A row with another separator than the header is a single cell too.
        return not filled[0].lstrip("+-.")[:1].isdigit()

    def is_cut_off(self, row: Row) -> bool:
        """Return whether a row ends before its status, as after a crash or with a full disk."""
        place = self.places[self.columns.own["status"]]
        whole = len(row.cells) == len(self.sheet.header) and row.text.endswith(("\n", "\r"))
        if place is None or whole or len(row.cells) > place + 1:
            return False
        # The text of an extra may look like a status.
        extras = self.extras.values()
        cells = (cell for at, cell in enumerate(row.cells) if at not in extras)
        return not any(map(_has_status, cells))

    def has_result(self, row: Row) -> bool:
        """Return whether a row is a success; without a status, whether it has values."""
        if self.is_cut_off(row):
            return False
        if self.text(row, "status").strip():
            return self.status(row) == Status.OK
        width = len(self.sheet.header)
        if any(row.cells[width:]) or len(row.cells) == 1:  # decimal commas, or another separator
            raise self.fault(row, f"it has {len(row.cells)} cells, the header {width}")
        cells = (_at(row, place) for place in self.places[self.columns.values])
        return _MISSING.isdisjoint(map(_simple, cells))

    def is_placeholder(self, row: Row) -> bool:
        """Return whether a success has values of 0 and a violation, in any search's table."""
        names = [*map(_simple, self.sheet.header)]
        if "violation" not in names or any(self.values(row)[: self.columns.outputs]):
            return False
        with suppress(ValueError):
            return parse_number(_at(row, names.index("violation")), self._marks) > 0
        return False

    def has_notes(self, row: Row) -> bool:
        """Return whether the user has added something to a row."""
        ours = {*self._ours, *self._listed} if self._listed else self._ours
        return any(cell for place, cell in enumerate(row.cells) if place not in ours)

    def check_rest(self) -> None:
        """Raise if an open quotation is more than the end of a row that a crash has cut off."""
        if (rest := self.sheet.rest) is None:
            return
        index = self._ours.get(len(rest.cells) - 1)  # 0 is the number, which is never quoted
        variables = self.columns.space.variables.values()
        texts = [as_text(str(text)) for one in variables for text in getattr(one, "choices", ())]
        last = rest.cells[-1]
        single = "\n" not in last and "\r" not in last
        if len(rest.cells) - 1 in self.extras.values() and (single or not _has_status(last)):
            return
        if not index or not (single or any(text.startswith(last) for text in texts)):
            raise self.fault(rest, "a quotation mark is not closed")

    def vector(self, row: Row) -> list[float]:
        """Return the point of a row, as in `Space.vectors`."""
        parsers = enumerate(self.columns.parsers, self.columns.point.start)
        return [self.parse(row, index, parser) for index, parser in parsers]

    def values(self, row: Row) -> list[float]:
        """Return the objectives and the violation."""
        indices = range(len(self.places))[self.columns.values]
        return [self.parse(row, index, parse_number) for index in indices]

    def extras_in(self, row: Row) -> Extras | None:
        """Return the extras of a row."""
        cells = ((key, _unicode(_at(row, place))) for key, place in self.extras.items())
        return {
            key: csv_cells.parse_extra(cell, self._marks) for key, cell in cells if cell
        } or None

    def status(self, row: Row) -> Status:
        """Return how the evaluation has ended."""
        return self.parse(row, self.columns.own["status"], _parse_status)

    def fields(self, row: Row) -> dict[str, Any]:
        """Return the fields of a `Record`, except for its row."""
        status, own = self.status(row), self.columns.own
        fields = {
            "number": self.parse(row, own["number"], csv_cells.parse_whole),
            "status": status,
            "values": [] if status else self.values(row),
            "cause": _unicode(self.text(row, "cause").removeprefix("'")),
            "extras": self.extras_in(row),
        }
        if status == Status.INFEASIBLE and self.columns.skips:
            violation = self.parse(row, own["violation"], parse_number)
            fields |= {"status": Status.OK, "values": [0.0] * self.columns.outputs + [violation]}
        for name, parser in _OPTIONAL.items():
            if self.text(row, name).strip():
                fields[name] = self.parse(row, own[name], parser)
        return fields

    def points(self, rows: Sequence[Row]) -> Rows:
        """Return the points of rows as rows of the space, to which they must belong."""
        space = self.columns.space
        vectors = np.array([self.vector(row) for row in rows], float).reshape(-1, space.dimension)
        for i, column in np.argwhere(~space.contains(vectors))[:1]:
            name, value = self.columns.names[column], vectors[i, column]
            raise self.fault(rows[i], f"{name} is {value:.12g}, which [space] does not allow")
        return space.rows_of(vectors)


def _at(row: Row, place: int | None) -> str:
    return "" if place is None or place >= len(row.cells) else row.cells[place]


def _unicode(text: str) -> str:
    """Return text with a question mark for each byte that could not be decoded."""
    return text.encode(errors="replace").decode()


def _has_status(text: str) -> bool:
    return not _STATUS.keys().isdisjoint(re.split(r"\s*[,;|\t]\s*", text.strip().casefold()))


def _parse_status(cell: str, marks: str) -> Status:
    if (status := _STATUS.get(_simple(cell))) is None:
        raise ValueError(f"must be one of {', '.join(one.label for one in Status)}, got {cell!r}")
    return status


def _parse_stage(cell: str, marks: str) -> str:
    if _simple(cell) not in _STAGES:
        raise ValueError(f"must be one of {', '.join(_STAGES)}, got {cell!r}")
    return _simple(cell)


def _parse_reports(cell: str, marks: str) -> list[tuple[int, float]]:
    try:
        pairs = (pair.split(":") for pair in _simple(cell).split())
        return [(int(step), float(value)) for step, value in pairs]
    except ValueError:
        raise ValueError(f"must be pairs such as 1:0.5 2:0.4, got {cell[:40]!r}") from None


_OPTIONAL: dict[str, Callable[[str, str], Any]] = {
    "island": csv_cells.parse_whole,
    "generation": csv_cells.parse_whole,
    "seconds": parse_number,
    "reports": _parse_reports,
    "stage": _parse_stage,
}


def _extras_files(table: Path) -> tuple[Path, Path]:
    """Return the file that lists the columns of extras in a table, and where 0.17.0 has it."""
    return table.with_suffix(".columns.json"), table.with_name(f".{table.name}.json")


def remove_extras_list(table: Path) -> None:
    """Remove the list of a table's extras, but no other file of its name."""
    for path in _extras_files(table):
        if re.match(rb'{"version": \d+, "columns": {', read_if_exists(path) or b""):
            remove(path)


def extra_names(table: Path) -> dict[str, str] | None:
    """Return the column's name for each key of a table's extras; None without their list."""
    for path in _extras_files(table):
        nfs.refresh(path)
        if (content := read_if_exists(path)) is not None:
            break
    else:
        return None
    try:
        stored = dict(json.loads(content))
    except (ValueError, TypeError):
        stored = {}
    names = _EXTRAS.read(stored, path).get("columns")
    if not (isinstance(names, dict) and all(isinstance(one, str) for one in names.values())):
        raise DataError(f"{path} is damaged; restore it, or remove it")
    return names


def content_of(path: Path) -> Content:
    """Return the content of a table, without reading a large one yet; raises DataError."""
    if len(start := read_bytes(path, 0, BLOCK)) < BLOCK:
        return start
    return on_table(lambda: LargeFile(path), path)


def read_bytes(path: Path, start: int = 0, count: int = -1) -> bytes:
    """Return the content of a table, or a part; raises DataError."""

    def read() -> bytes:
        with path.open("rb") as file:
            file.seek(start)
            return file.read(count)

    with holding(path, "check that it is the table of this search"):
        return on_table(read, path)
