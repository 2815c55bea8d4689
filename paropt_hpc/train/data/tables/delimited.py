"""Tables of text in any dialect, parsed by pyarrow."""

import csv
import io
import re
from collections import deque
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import csv as arrow_csv

from paropt_hpc._util import table_layout
from paropt_hpc._util.decimal_numbers import decimal_marks
from paropt_hpc._util.text_decoding import decode, encoding_of
from paropt_hpc.errors import DataError
from paropt_hpc.train.data.files import existing, opened
from paropt_hpc.train.data.tables.parsing import NO_NUMBER, Cells
from paropt_hpc.train.data.tables.table import RowError, Table

PIECE_BYTES = 1 << 21
_SPACED_CELL = re.compile(rb'"(?:[^"]|"")*+"(?!\S)|\S+')


class Delimited(Table):
    """A text file whose header is the row with the `wanted` names.

    It is Unicode, or has the `encoding` that the user has named by `setting`.
    """

    def __init__(
        self,
        path: str,
        wanted: Collection[str],
        encoding: str | None = None,
        setting: str = "data.encoding",
        *,
        units: bool = True,
    ) -> None:
        self.path, self._setting = path, setting
        with opened(path) as file:
            start = file.read(1 << 16)
        self._encoding = encoding_of(start, encoding)
        if self._encoding == "utf-8" and b"\0" in start.partition(b"\n")[0]:
            raise DataError(f"{path} is no text file; save it as CSV, Parquet or xlsx")
        self._transcodes = bool(self._encoding != "utf-8" or re.search(rb"\r[^\r\n]", start))
        lines = table_layout.first_lines(table_layout.within_limits(self._lines(), path))
        if any("\0" in line for line in lines):
            raise DataError(f"{path} is no text file; save it as CSV, Parquet or xlsx")
        if not any(line.strip() for line in lines):
            raise DataError(f"{path} is empty")
        layout = table_layout.find_layout(lines, table_layout.count_names(wanted), units=units)
        self.separator, self.units = layout.separator, layout.units
        self.row_names = layout.row_names
        self._first, self._skipped = layout.first, layout.body
        cells = (line[:9999].split(self.separator) for line in lines[layout.body :])
        is_open = self.separator == ";" or (
            self.separator == "\t" and not decimal_marks(cells, self.separator)
        )
        self.decimal = None if is_open else "."
        rows = [line[:999].split() for line in lines[layout.body :][:20] if line.strip()]
        starts = [row[0] for row in rows if row]
        self._numbered = table_layout.lacks_names(starts)  # rows begin with a number
        self._words = min(map(_count_words, rows), default=0)  # of a row
        super().__init__(path, layout.header, existing(path).stat().st_size / max(map(len, lines)))

    @property
    def _blank_is_row(self) -> bool:
        """Whether an empty line is a row: in a single column, it is an empty cell."""
        return len(self.names) == 1

    def read_header_as_data(self) -> None:
        """Take the header for the first row, and name the columns by number."""
        self._skipped = self._first
        super().__init__(self.path, [""] * len(self.names), self.rows)

    @contextmanager
    def _open(self) -> Iterator[Any]:
        """Open the file as bytes; as text if its lines cannot be told apart in bytes."""
        with opened(self.path) as file:
            if not self._transcodes:
                yield file
                return
            try:
                errors = "surrogateescape" if self._encoding == "utf-8" else "strict"  # see `_utf8`
                with io.TextIOWrapper(file, self._encoding, errors) as text:
                    yield text
            except (UnicodeError, LookupError) as error:
                raise DataError(f"{self.path}: {error}; check {self._setting}") from None

    def _utf8(self, content: bytes, line: int = 1) -> bytes:
        """Return lines from the number `line` on as pyarrow needs them, or raise DataError."""
        if not content.isascii():
            decode(content, self.path, "utf-8", setting=self._setting, line=line)
        return content

    def _line(self, file: Any) -> Any:
        table_layout.check_length(line := file.readline(table_layout.MAX_LINE + 1), self.path)
        return line

    def _lines(self) -> Iterator[str]:
        with self._open() as file:
            for number, line in enumerate(iter(lambda: self._line(file) or None, None), 1):
                yield self._utf8(_bytes(line), number).decode().lstrip("\ufeff")

    def pieces(self) -> Iterator[bytes]:
        """Yield whole rows; the last piece is long enough to hold all of a footer."""
        # Each column of a piece costs some calls of Python.
        size = PIECE_BYTES * min(8, 1 + len(self.names) // 64)
        with self._open() as file:
            for _ in range(self._skipped):
                file.readline()
            piece = self._piece(file, size)
            while len(following := self._piece(file, size)) > size // 8:
                yield piece
                piece = following
            if last := (piece + following).rstrip(b"\x1a\r\n"):
                yield last + b"\n"

    def _piece(self, file: Any, size: int) -> bytes:
        piece = self._unescaped(file.read(size) + self._line(file))
        if self._open_quote(piece) is None:
            return piece
        rest = bytearray()
        while len(rest) < table_layout.MAX_LINE and (line := self._unescaped(self._line(file))):
            rest += line
            if b'"' in line and self._open_quote(b'"' + line) is None:
                break
        return piece + rest

    def _unescaped(self, content: str | bytes) -> bytes:
        """Return bytes, with the quotation marks that R has escaped written as in CSV."""
        content = _bytes(content)
        return content.replace(b'\\"', b'""') if self.separator == table_layout.SPACES else content

    def _single_spaced(self, line: bytes) -> bytes:
        """Return a row with one space between its cells; a comment is all in the first."""
        cells = _SPACED_CELL.findall(line) if b'"' in line else line.split()
        usual = len(cells) == len(self.names) and cells[0].lstrip(b'-+."')[:1].isdigit()
        if cells and not (usual or self.all_rows) and self._is_remark(line.decode(), len(cells)):
            note = line.strip() if cells[0].startswith(b"#") else b"# " + line.strip()
            cells = [b'"%b"' % note.replace(b'"', b'""')] + [b'""'] * (len(self.names) - 1)
        return b" ".join(cells)

    def _is_remark(self, line: str, width: int) -> bool:
        """Return whether a line between spaces is a comment, or a message among rows of numbers."""
        cells = line.split()
        words = _count_words(cells)
        if not self._numbered:  # rows begin with a name, which may be #ff0000
            named = width == len(self.names) and cells[0][-1].isalnum() and words < width - 1
            return table_layout.is_comment(line) and not named
        if table_layout.is_comment(line):
            return True
        if width != len(self.names):
            return bool(_count_words(cells[:1])) or words > self._words + 1
        return self._words + 1 < words < len(cells)  # words alone may head another table

    def _open_quote(self, piece: bytes) -> int | None:
        """Return where a quoted cell begins that the piece does not close."""
        if b'"' not in piece or not np.count_nonzero(np.frombuffer(piece, np.uint8) == 34) % 2:
            return None
        # Inside a cell, as in 5" nail, a quotation mark is a character like others.
        closed = rf'(?>[^"]++|(?<=[^\n{self.separator}])"|"(?>[^"]++|"")*+")*+'
        found = re.match(closed.encode(), piece)
        return found.end() if found and found.end() < len(piece) else None

    def cells(self, piece: bytes, plain: Collection[int]) -> list[Cells]:
        """Parse a piece, the fastest way that succeeds."""
        try:
            piece, spaced = self._utf8(piece), self.separator == table_layout.SPACES
        except DataError:
            deque(self._lines(), maxlen=0)  # raises the same with the line in the whole file
            raise
        if spaced:
            piece = b"\n".join(map(self._single_spaced, piece.splitlines()))
        if (start := self._open_quote(piece)) is not None:
            raise RowError(len(self._rows(piece[: start + 1])) - 1, "a quotation is not closed")
        if spaced or b'"' not in piece or f'{self.separator} "'.encode() not in piece[: 1 << 16]:
            for numbers in (plain, ()):
                with suppress(pa.ArrowInvalid):
                    return self._parse(piece, numbers)
        rows = [self._fitted(*numbered) for numbered in enumerate(self._rows(piece))]
        return [pa.array([row[i] for row in rows], pa.string()) for i in range(len(self.names))]

    def _parse(self, piece: bytes, numbers: Collection[int]) -> list[Cells]:
        number, text = pa.float64(), pa.string()
        types = {str(i): number if i in numbers else text for i in range(len(self.names))}
        table = arrow_csv.read_csv(
            pa.BufferReader(piece),
            arrow_csv.ReadOptions(
                use_threads=False, block_size=len(piece) + 1, column_names=[*types]
            ),
            arrow_csv.ParseOptions(
                delimiter=self.separator,
                newlines_in_values=b'"' in piece,
                ignore_empty_lines=not self._blank_is_row,
            ),
            arrow_csv.ConvertOptions(
                column_types=types,
                null_values=["", *self.empty_words],
                decimal_point=self.decimal or ".",
                check_utf8=False,
            ),
        )
        return [c.chunk(0) if c.num_chunks == 1 else c.combine_chunks() for c in table.columns]

    def _rows(self, piece: bytes) -> list[list[str]]:
        rows: list[list[str]] = []
        try:
            found = table_layout.split_lines(io.StringIO(piece.decode(), None), self.separator)
            rows.extend(row or [""] for row in found if row or self._blank_is_row)
        except csv.Error as error:
            raise RowError(len(rows), f"{error}; check its quotation marks") from None
        return rows

    def _fitted(self, number: int, row: list[str]) -> list[str]:
        """Return a row in the width of the header, if no value can have changed its column."""
        width = len(self.names)
        if len(row) == width:
            return row
        if len(row) < width and re.match(r"#(\s|\D|$)", row[0]):
            return [self.separator.join(row)] + [""] * (width - 1)
        note = not "".join(row[1:]).strip() and not re.fullmatch(r"[-+\d.,]+", row[0])
        if note or not "".join(row[width:] + self.header[len(row) :]).strip():
            return (row + [""] * width)[:width]
        remedy = "complete it"
        if row[width:]:
            remedy = f"quote cells that contain {self.separator!r}, or name every column"
        raise RowError(number, f"the row has {len(row)} cells, the header {width}; {remedy}")

    def where(self, row: int) -> str:
        """Read the file again up to a row, and return its line."""
        if row < 0:
            return f"{self.path}, line {self._first + 1}"
        body = islice(self._lines(), self._skipped, None)
        reader = table_layout.split_lines(body, self.separator)
        before = 0
        with suppress(csv.Error):
            for cells in reader:
                if (row := row - bool(cells or self._blank_is_row)) < 0:
                    break
                before = reader.line_num
        return f"{self.path}, line {self._skipped + before + 1}"


def _count_words(cells: list[str]) -> int:
    return sum(cell[0].isalpha() and cell.lower() not in (*NO_NUMBER, "inf") for cell in cells)


def _bytes(content: str | bytes) -> bytes:
    return content.encode(errors="surrogateescape") if isinstance(content, str) else content
