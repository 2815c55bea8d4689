"""CSV files as spreadsheets save them: any separator, decimal mark and title.

Rows keep their text, so that a file can be written again without changing what it holds.

Users may sort ``evaluations.csv`` and add columns or a title, but must show all digits before
saving. Text that a spreadsheet would convert starts with an apostrophe, and a variable named like
another column gets the prefix ``space.``. Population algorithms resume from their checkpoint, so
corrected values take effect only through ``run.earlier``.
"""

import csv
import io
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from pydantic_core import to_json

from paropt_hpc._util.csv_lines import csv_lines, csv_text
from paropt_hpc._util.table_layout import SPACES, find_layout, first_lines, split_lines
from paropt_hpc._util.text_decoding import decode, encoding_of
from paropt_hpc.errors import DataError
from paropt_hpc.runs.table_reader import refuse_workbook

_MAX_TITLE = 50  # lines above the header
_BOM = "\ufeff"
# In which Excel saves CSV, by the language of the system.
_CODE_PAGES = [
    f"cp{page}" for page in (1252, 1250, 1251, *range(1253, 1259), 874, 932, 936, 949, 950)
]
_CODE_PAGES += ["mac-roman", "cp850"]
# Spreadsheets write truth values in the language of their user.
TRUE = ("true", "wahr", "vrai", "verdadero", "verdadeiro", "vero", "waar")
FALSE = ("false", "falsch", "faux", "falso", "onwaar")  # codespell:ignore
_MONTH = "(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
_CONVERTED = re.compile(
    r"\s*[-+=@'#]|[\t\r]"  # formulas and errors
    r"|\s*[$€£(]?\.?\d[-+\d.,:/%e )]*([ap]m)?$"  # numbers, dates and times
    rf"|\d+[-/ ]?{_MONTH}[-/ \d]*$|{_MONTH}[-/ ]?\d+$"
    rf"|({'|'.join(TRUE + FALSE)})$",
    re.IGNORECASE,
)


@dataclass(frozen=True)
class Dialect:
    """How a file is written."""

    encoding: str = "utf-8"
    separator: str = ","
    newline: str = "\n"
    decimal: str = "."

    def line(self, cells: Sequence[Any]) -> str:
        """Return a row as text."""
        return self.lines([cells])

    def lines(self, rows: Iterable[Sequence[Any]], numbers: int = 0) -> str:
        """Return new rows as `encodable` text; the first `numbers` cells are finite numbers."""
        if numbers and (self.separator, self.decimal) == (",", "."):
            # JSON has the same shortest digits as `repr`, in a tenth of the time.
            rows = [*rows]
            heads = (to_json(row[:numbers], fallback=int)[1:-1].decode() for row in rows)
            tails = csv_lines((row[numbers:] for row in rows), ",", self.newline)
            return self.encodable("".join(map("{},{}".format, heads, tails)))
        if self.decimal != ".":
            rows = ([*map(self._cell, row)] for row in rows)
        return self.encodable(csv_text(rows, self.separator, self.newline))

    def encodable(self, text: str) -> str:
        """Return text with an escape for each character that the encoding lacks."""
        return text.encode(self.encoding, "backslashreplace").decode(self.encoding)

    def _cell(self, cell: Any) -> Any:
        return str(cell).replace(".", self.decimal) if isinstance(cell, float) else cell

    def encode(self, text: str) -> bytes:
        """Return text as bytes; those that could not be decoded are as they were."""
        return text.encode(self.encoding, "surrogateescape")


class Row(NamedTuple):
    """A row below the header."""

    #: of its first line in the file, from 1
    line: int
    cells: list[str]
    text: str


class Sheet(NamedTuple):
    """The contents of a file: `head`, the texts of `rows` and `rest` make up all of it."""

    dialect: Dialect
    #: byte order mark, title, header and units
    head: str
    header: list[str]
    rows: list[Row]
    #: a last row whose quotation is not closed
    rest: Row | None
    #: the part of `head` above the header
    title: str = ""


def parse_sheet(
    content: bytes, source: str, known: Callable[[list[str]], int], words: Collection[str] = ()
) -> Sheet:
    """Split a file, which messages call `source`, into header and rows; DataError if it is no CSV.

    `known` counts the expected names among cells, and the header is the line with the most.
    `words` are the names and choices that the search writes to this table.
    """
    refuse_workbook(content, source)
    encoding = encoding_of(content, _spelling_of(words, content))
    # The notes of the user are not read, and only have to keep their bytes.
    errors = "strict" if encoding.startswith(("utf-16", "utf-32")) else "surrogateescape"
    text = decode(content, source, encoding, errors=errors)
    lines = io.StringIO(text.removeprefix(_BOM), newline="").readlines()
    layout = find_layout(first_lines(lines, _MAX_TITLE), known)
    first, separator = (layout.first, layout.separator) if layout.hits else (0, ",")
    rows, rest = _rows(lines, first, separator, source)
    header = rows.pop(0) if rows else Row(1, [], "")
    newline = header.text[len(header.text.rstrip("\r\n")) :] or "\n"
    title = _BOM * text.startswith(_BOM) + "".join(lines[:first])
    head = title + header.text
    while layout.hits and layout.units and rows and rows[0].line <= layout.body:
        head += rows.pop(0).text
    names = layout.header[layout.row_names :] if separator == SPACES else header.cells
    # R quotes the names of rows. Otherwise the further cell is a note at the end of each.
    if layout.hits and layout.row_names and rows and rows[0].text.startswith(('"', separator)):
        names = ["", *names]
    return Sheet(Dialect(encoding, separator, newline), head, names, rows, rest, title)


def with_columns(sheet: Sheet, place: int, names: list[str]) -> str:
    """Return the text of a sheet with further, empty columns before the one at `place`."""
    separator = sheet.dialect.separator

    def widened(row: Row, at: int, cells: list[str]) -> str:
        if not names or len(row.cells) <= at:
            return row.text
        end = row.text[len(row.text.rstrip("\r\n")) :]
        return csv_text([[*row.cells[:at], *cells, *row.cells[at:]]], separator, end)

    lines = io.StringIO(sheet.head.removeprefix(sheet.title), newline="").readlines()
    header, *units = _rows(lines, 0, separator, "the header")[0]
    # The header may lack the column of row names, or begin with the sign of a comment.
    parts = [sheet.title, widened(header, place + len(header.cells) - len(sheet.header), names)]
    for row in (*units, *sheet.rows):
        parts.append(widened(row, place, names if row.cells == sheet.header else [""] * len(names)))
    return "".join(parts) + (sheet.rest.text if sheet.rest else "")


def _spelling_of(words: Collection[str], content: bytes) -> str:
    """Return the encoding in which a file has our own words; a spreadsheet may have saved it.

    That can be checked, unlike a guess: a name or a choice that does not match is refused.
    """
    words = [word for word in words if not word.isascii()]
    counts = {"utf-8": 0}
    for encoding in ("utf-8", *_CODE_PAGES) if words else ():
        with suppress(UnicodeEncodeError):
            counts[encoding] = sum(word.encode(encoding) in content for word in words)
        if counts.get(encoding) == len(words):
            break
    return max(counts, key=counts.__getitem__)


def _rows(
    lines: list[str], first: int, separator: str, source: str
) -> tuple[list[Row], Row | None]:
    """Return the rows from the line `first` on, and a last one whose quotation is not closed."""
    reader = split_lines(lines[first:], separator, exact=True)
    rows, start = [], first
    try:
        for cells in reader:
            end = first + reader.line_num
            rows.append(Row(start + 1, cells, "".join(lines[start:end])))
            start = end
    except csv.Error as error:
        if "end of data" in str(error):
            cells = next(csv.reader(lines[start:], delimiter=separator))
            return rows, Row(start + 1, cells, "".join(lines[start:]))
        raise DataError(f"{source}, line {start + 1}: {error}; check its quotation marks") from None
    return rows, None


def as_text(text: str) -> str:
    """Return a cell that spreadsheets neither compute nor convert: it may begin with ``'``."""
    return "'" + text if _CONVERTED.match(text) else text
