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
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice, takewhile, tee
from typing import Any, NamedTuple

from pydantic_core import to_json

from paropt_hpc._util.csv_lines import csv_lines, csv_text
from paropt_hpc._util.table_layout import SPACES, find_layout, first_lines, split_lines
from paropt_hpc._util.text_decoding import decode, encoding_of
from paropt_hpc.errors import DataError
from paropt_hpc.metaheuristics.history.large_files import Content, LargeFile, lines_of, start_of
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


@dataclass(frozen=True)
class LazyRows:
    """Rows that are read or selected anew in each loop, so that only one is in memory."""

    make: Callable[[], Iterator[Row]]

    def __iter__(self) -> Iterator[Row]:
        return self.make()


class Sheet(NamedTuple):
    """The contents of a file: `head`, the texts of `rows` and `rest` make up all of it."""

    dialect: Dialect
    #: byte order mark, title, header and units
    head: str
    header: list[str]
    rows: Iterable[Row]
    #: has `rest`, once a loop over the rows has ended
    unclosed: Sequence[Row]
    #: the part of `head` above the header
    title: str = ""

    @property
    def rest(self) -> Row | None:
        """A last row whose quotation is not closed."""
        return self.unclosed[0] if self.unclosed else None


def parse_sheet(
    content: Content, source: str, known: Callable[[list[str]], int], words: Collection[str] = ()
) -> Sheet:
    """Split a file, which messages call `source`, into header and rows; DataError if it is no CSV.

    `known` counts the expected names among cells, and the header is the line with the most.
    `words` are the names and choices that the search writes to this table.
    """
    refuse_workbook(start := start_of(content), source)
    encoding = encoding_of(start, _spelling_of(words, content))
    lines = partial(_lines, content, encoding, source)
    layout = find_layout(top := first_lines(lines(), _MAX_TITLE), known)
    first, separator = (layout.first, layout.separator) if layout.hits else (0, ",")
    unclosed: list[Row] = []
    rows: Iterable[Row] = LazyRows(lambda: _rows(lines(), first, separator, source, unclosed))
    if isinstance(content, bytes):
        rows = [*rows]
    header = next(iter(rows), Row(1, [], ""))
    newline = header.text[len(header.text.rstrip("\r\n")) :] or "\n"
    has_bom = start[:8].decode(encoding, "ignore").startswith(_BOM)
    title = _BOM * has_bom + "".join(top[:first])
    end = layout.body if layout.hits and layout.units else 0
    units = [*takewhile(lambda row: row.line <= end, islice(rows, 1, None))]
    head = "".join([title, header.text, *(row.text for row in units)])
    body = LazyRows(lambda: islice(rows, 1 + len(units), None))
    names = layout.header[layout.row_names :] if separator == SPACES else header.cells
    # R quotes the names of rows. Otherwise the further cell is a note at the end of each.
    is_named = any(row.text.startswith(('"', separator)) for row in islice(body, 1))
    if layout.hits and layout.row_names and is_named:
        names = ["", *names]
    return Sheet(Dialect(encoding, separator, newline), head, names, body, unclosed, title)


def _lines(content: Content, encoding: str, source: str) -> Iterator[str]:
    """Return the lines with their ends, and without a byte order mark."""
    # The notes of the user are not read, and only have to keep their bytes.
    errors = "strict" if encoding.startswith(("utf-16", "utf-32")) else "surrogateescape"
    lines: Iterator[str]
    if isinstance(content, LargeFile):
        lines = lines_of(content, encoding, errors)
        lines = _decoded(lines, encoding, source) if errors == "strict" else lines
    else:
        lines = io.StringIO(decode(content, source, encoding, errors=errors), newline="")
    return chain(filter(None, [next(lines, "").removeprefix(_BOM)]), lines)


def _decoded(lines: Iterator[str], encoding: str, source: str) -> Iterator[str]:
    try:
        yield from lines
    except UnicodeDecodeError:
        raise DataError(f"{source} is not in {encoding.upper()}; save it as UTF-8") from None


def with_columns(sheet: Sheet, place: int, names: list[str]) -> Iterator[str]:
    """Yield the text of a sheet with further, empty columns before the one at `place`."""
    separator = sheet.dialect.separator

    def widened(row: Row, at: int, cells: list[str]) -> str:
        if not names or len(row.cells) <= at:
            return row.text
        end = row.text[len(row.text.rstrip("\r\n")) :]
        return csv_text([[*row.cells[:at], *cells, *row.cells[at:]]], separator, end)

    lines = io.StringIO(sheet.head.removeprefix(sheet.title), newline="").readlines()
    header, *units = _rows(lines, 0, separator, "the header", [])
    # The header may lack the column of row names, or begin with the sign of a comment.
    yield sheet.title + widened(header, place + len(header.cells) - len(sheet.header), names)
    for row in chain(units, sheet.rows):
        yield widened(row, place, names if row.cells == sheet.header else [""] * len(names))
    if sheet.rest:
        yield sheet.rest.text


def _spelling_of(words: Collection[str], content: Content) -> str:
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
    lines: Iterable[str], first: int, separator: str, source: str, unclosed: list[Row]
) -> Iterator[Row]:
    """Yield the rows from the line `first` on; a last one with an open quotation is `unclosed`."""
    parsed, texts = tee(islice(lines, first, None))
    reader, start = split_lines(parsed, separator, exact=True), first + 1
    try:
        for cells in reader:
            end = first + 1 + reader.line_num
            yield Row(start, cells, "".join(islice(texts, end - start)))
            start = end
    except csv.Error as error:
        if "end of data" not in str(error):
            raise DataError(f"{source}, line {start}: {error}; check its quotation marks") from None
        own = [*texts]
        unclosed[:] = [Row(start, next(csv.reader(own, delimiter=separator)), "".join(own))]


def as_text(text: str) -> str:
    """Return a cell that spreadsheets neither compute nor convert: it may begin with ``'``."""
    return "'" + text if _CONVERTED.match(text) else text
