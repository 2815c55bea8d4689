"""CSV files as spreadsheets save them: any separator, decimal mark, encoding and title.

Rows keep their text, so that a file can be written again without changing what it holds.
"""

import codecs
import csv
import io
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from paropt_hpc.errors import DataError

__all__ = [
    "FALSE",
    "TRUE",
    "Dialect",
    "Row",
    "Sheet",
    "as_text",
    "decimal_marks",
    "parse_number",
    "parse_sheet",
]

_SEPARATORS = ",;\t|"
_MAX_TITLE = 50  # lines above the header
_UTF16 = {codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
_WORKBOOKS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_BOM = "\ufeff"
_NUMBER = re.compile(r"[-+]?(\d+([.,]\d*)?|[.,]\d+)([eE][-+]?\d+)?", re.ASCII)
_GROUPED = re.compile(r"[-+]?[1-9]\d{0,2}([., '\xa0\u202f])\d{3}(\1\d{3})*(?!\1)[.,]\d+")
_AMBIGUOUS = re.compile(r"[-+]?[1-9]\d{0,2}[.,]\d{3}")  # 1,234: a fraction, or thousands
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

    def line(self, cells: Iterable[Any]) -> str:
        """Return a row as text."""
        return self.separator.join(map(self._cell, cells)) + self.newline

    def _cell(self, cell: Any) -> str:
        text = str(cell)
        if isinstance(cell, float | int):
            if self.decimal == ".":
                return text
            text = text.replace(".", self.decimal)
        if self.separator in text or '"' in text or "\n" in text or "\r" in text:
            return '"' + text.replace('"', '""') + '"'
        return text

    def encode(self, text: str) -> bytes:
        """Return text as bytes; those that could not be decoded are as they were."""
        try:
            return text.encode(self.encoding, "surrogateescape")
        except UnicodeEncodeError:
            return text.encode(self.encoding, "backslashreplace")


class Row(NamedTuple):
    """A row below the header."""

    #: of its first line in the file, from 1
    line: int
    cells: list[str]
    text: str


class Sheet(NamedTuple):
    """The contents of a file: `head`, the texts of `rows` and `rest` make up all of it."""

    dialect: Dialect
    #: byte order mark, title and header
    head: str
    header: list[str]
    rows: list[Row]
    #: a last row whose quotation is not closed
    rest: Row | None


def parse_sheet(content: bytes, source: str, known: Callable[[list[str]], int]) -> Sheet:
    """Split a file into header and rows.

    Parameters
    ----------
    content : bytes
    source : str
        Name of the file, for messages.
    known : callable
        Counts the expected names among cells. The header is the line with the most.

    Raises
    ------
    DataError
        If it is not CSV.
    """
    text, encoding = _decoded(content, source)
    lines = io.StringIO(text.removeprefix(_BOM), newline="").readlines()
    first, separator = _find_header(lines, known)
    rows, rest = _rows(lines, first, separator, source)
    header = rows.pop(0) if rows else Row(1, [], "")
    newline = header.text[len(header.text.rstrip("\r\n")) :] or "\n"
    head = _BOM * text.startswith(_BOM) + "".join(lines[:first]) + header.text
    return Sheet(Dialect(encoding, separator, newline), head, header.cells, rows, rest)


def _decoded(content: bytes, source: str) -> tuple[str, str]:
    """Return the text of a file and its encoding."""
    if content.startswith(_WORKBOOKS):
        raise DataError(f"{source} is a workbook, not a text file; save it as CSV")
    if encoding := _UTF16.get(content[:2]):
        try:
            return content.decode(encoding), encoding
        except UnicodeDecodeError:
            raise DataError(f"{source} is damaged UTF-16; save it as CSV in UTF-8") from None
    whole = content[: max(content.rfind(b"\n"), content.rfind(b"\r")) + 1]  # a crash cuts anywhere
    windows = not whole.isascii() and whole.decode(errors="ignore").isascii()
    encoding = "cp1252" if windows else "utf-8"
    return content.decode(encoding, "surrogateescape"), encoding


def _find_header(lines: list[str], known: Callable[[list[str]], int]) -> tuple[int, str]:
    """Return the index of the header and its separator."""
    most, found = 0, (0, ",")
    for first in range(min(len(lines), _MAX_TITLE + 1)):
        for separator in _SEPARATORS:
            try:
                count = known(next(csv.reader(lines[first : first + 9], delimiter=separator)))
            except csv.Error:
                continue
            if count > most:
                most, found = count, (first, separator)
    return found


def _rows(
    lines: list[str], first: int, separator: str, source: str
) -> tuple[list[Row], Row | None]:
    """Return the rows from the line `first` on, and a last one whose quotation is not closed."""
    reader = csv.reader(lines[first:], delimiter=separator, strict=True)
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


def decimal_marks(cells: Sequence[str]) -> str:
    """Return the marks, of point and comma, that some cell uses beyond doubt as a decimal one."""

    def uses(cell: str, mark: str) -> bool:
        return mark in cell and bool(_NUMBER.fullmatch(cell)) and not _AMBIGUOUS.fullmatch(cell)

    return "".join(mark for mark in ".," if any(uses(cell.strip(), mark) for cell in cells))


def parse_number(cell: str, marks: str = ".") -> float:
    """Return the number in a cell of a file whose decimal marks are `marks`.

    Raises
    ------
    ValueError
        If it is no finite number, or could be two.
    """
    text = cell.strip().removeprefix("'").replace("\N{MINUS SIGN}", "-")
    if not _NUMBER.fullmatch(text):
        if not (grouped := _GROUPED.fullmatch(text)):
            raise ValueError(f"must be a number, got {cell[:40]!r}")
        text = text.replace(grouped[1], "")
    elif _AMBIGUOUS.fullmatch(text) and text[-4] != (marks or "."):
        raise ValueError(f"is {cell!r}, where {text[-4]!r} may mark decimals or thousands")
    if abs(number := float(text.replace(",", "."))) == float("inf"):
        raise ValueError(f"must be finite, got {cell[:40]!r}")
    return number


def as_text(text: str) -> str:
    """Return a cell that spreadsheets neither compute nor convert: it may begin with ``'``."""
    return "'" + text if _CONVERTED.match(text) else text
