"""Reads a small table of text, as a spreadsheet, a simulator or R has written it.

`_util.table_layout` finds separator and header, here as for the large tables of a training and for
the evaluations of a search.
"""

import csv
import io
import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from paropt_hpc._util import nfs, table_layout
from paropt_hpc._util.dates import looks_like_date
from paropt_hpc._util.decimal_numbers import decimal_marks
from paropt_hpc._util.table_layout import MAX_TITLE, SPACES, Layout, name_keys
from paropt_hpc._util.text_decoding import decode, encoding_of
from paropt_hpc.errors import DataError
from paropt_hpc.runs.memory_check import check_memory, holding

_WORKBOOKS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")


class TextRow(NamedTuple):
    """A row below the header."""

    #: in the file, from 1
    line: int
    #: without surrounding space; there may be more or fewer than names
    cells: list[str]


class TextTable(NamedTuple):
    """The contents of a table."""

    #: of the columns; ``column 1``, ``column 2``, ... where the file has none
    names: list[str]
    #: of each column, from a row of units; else ``""``
    units: list[str]
    #: all that follows the header, but for empty rows and comments; also the rest of a log
    rows: list[TextRow]
    #: the decimal mark, for `parse_number`; both if the cells use both, none if in doubt
    decimal: str

    def find(self, name: str) -> int | None:
        """Return the column of this name, or else the only one that is spelled like it."""
        if name in self.names:
            return self.names.index(name)
        key, *keys = name_keys([name, *self.names])
        return keys.index(key) if keys.count(key) == 1 else None


def read_table(
    path: str | Path, wanted: Collection[str] = (), encoding: str | None = None, setting: str = ""
) -> TextTable:
    """Read a file of Unicode, or in the `encoding` that a `setting` names; see `parse_table`."""
    with whole_file(Path(path), "keep fewer rows, or average them") as content:
        refuse_workbook(content, path)
        text = decode(content, path, encoding_of(content, encoding), setting=setting)
        return parse_table(text, wanted, str(path))


@contextmanager
def whole_file(path: Path, remedy: str) -> Iterator[bytes]:
    """Yield the content of a table; name it in an error if its cells do not fit into memory."""
    nfs.refresh(path)
    try:
        with holding(path, remedy), io.BufferedReader(io.FileIO(path), 1 << 16) as file:
            check_memory(path.stat().st_size * _growth(file.peek()), str(path), remedy)
            yield file.read()
    except OSError as error:
        raise DataError(f"cannot read {path}: {error.strerror}") from None


def refuse_workbook(content: bytes, source: object) -> None:
    """Raise DataError if a spreadsheet has saved a table in its own format."""
    if content.startswith(_WORKBOOKS):
        raise DataError(f"{source} is a workbook, not a text file; save it as CSV")


def _growth(start: bytes) -> float:
    """Return a low estimate of the memory per byte of a file: each row and cell is an object."""
    rows, cells = (len(re.findall(one, start)) for one in (rb"[^\r\n]{2,}", rb"\d[-+.\w]+"))
    return 2 + (230 * rows + 50 * cells) / max(1, len(start))


def parse_table(text: str, wanted: Collection[str] = (), source: str = "the text") -> TextTable:
    """Split a table into names, units and rows.

    Commas, semicolons, tabs, bars or runs of spaces separate the columns. The header may be a
    comment, may lack the row names as in R, and may have any text above and units below it. It is
    the first line with most of the `wanted` names. They need not exist: ask `TextTable.find`.

    A DataError names the `source` of a text that is empty, is past the limits of
    `_util.table_layout`, or has stray quotation marks.
    """
    lines = io.StringIO(text.removeprefix("\ufeff"), newline="").readlines()
    if not any(map(str.strip, lines)):
        raise DataError(f"{source} is empty")
    start, layout = _find_table(lines, wanted, source)
    beside_dates = [cell for cell in layout.header if not looks_like_date(cell)]
    named = layout.hits or not table_layout.lacks_names(beside_dates)
    header = layout.header if named else [""] * len(layout.header)
    rows = [*_rows(lines, start + (layout.body if named else layout.first), layout, source)]
    whole = (row.cells for row in rows if len(row.cells) == len(header))
    return TextTable(
        [name.strip() or f"column {number}" for number, name in enumerate(header, 1)],
        layout.units or [""] * len(header),
        rows,
        decimal_marks(whole, layout.separator),
    )


def _find_table(lines: Sequence[str], wanted: Collection[str], source: str) -> tuple[int, Layout]:
    """Return a layout and the line from which it counts; in a log, the table may come late."""
    known, keys = table_layout.count_names(wanted), {*name_keys(wanted)}
    found: list[tuple[int, Layout]] = []
    for start in range(0, len(lines), MAX_TITLE // 2):
        (text,) = name_keys(["".join(lines[start : start + MAX_TITLE])])
        if found and sum(key in text for key in keys) <= found[-1][1].hits:
            continue
        rest = table_layout.within_limits(islice(lines, start, None), source)
        layout = table_layout.find_layout(table_layout.first_lines(rest), known)
        # At the end of these lines, no rows can show that a line is no header.
        if not found or (layout.hits > found[-1][1].hits and layout.first < MAX_TITLE):
            found.append((start, layout))
        if found[-1][1].hits == len(keys):
            break
    return found[-1]


def _rows(lines: Sequence[str], first: int, layout: Layout, source: str) -> Iterator[TextRow]:
    if layout.separator == SPACES:  # line by line: the rest of a log has stray quotation marks
        for number, line in enumerate(lines[first:], first + 1):
            if line.strip() and not table_layout.is_comment(line):
                yield from _split([line], number, SPACES, source)
        return
    for row in _split(lines[first:], first + 1, layout.separator, source):
        if len(row.cells) >= len(layout.header) or not row.cells[0].startswith("#"):
            yield row


def _split(lines: Sequence[str], first: int, separator: str, source: str) -> Iterator[TextRow]:
    reader, line = table_layout.split_lines(lines, separator), first
    try:
        for cells in reader:
            if any(cells := [cell.strip() for cell in cells]):
                yield TextRow(line, cells)
            line = first + reader.line_num
    except csv.Error as error:
        raise DataError(f"{source}, line {line}: {error}; check its quotation marks") from None
