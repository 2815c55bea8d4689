"""CSV and TSV in any dialect and encoding, parsed by pyarrow."""

import codecs
import csv
import io
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import csv as arrow_csv

from paropt_hpc.errors import DataError
from paropt_hpc.train.data.files import existing, opened
from paropt_hpc.train.data.tables.cells import Cells
from paropt_hpc.train.data.tables.table import MAX_TITLE, RowError, Table, find_header

__all__ = ["Delimited"]

PIECE_BYTES = 1 << 21
_MAX_ROW_BYTES = 1 << 26
_SEPARATORS = ",;\t|"
_STARTS = {
    rb"\xff\xfe\0\0|\0\0\xfe\xff": "utf-32",
    rb"\xff\xfe|\xfe\xff": "utf-16",
    rb"[^\0]\0[^\0]\0": "utf-16-le",
    rb"\0[^\0]\0[^\0]": "utf-16-be",
}


class Delimited(Table):
    """A text file whose header is the row with the `wanted` names."""

    def __init__(
        self,
        path: str,
        wanted: Collection[str],
        encoding: str | None = None,
        code_page: str | None = None,
    ) -> None:
        self.path, self._code_page = path, code_page or "cp1252"
        with opened(path) as file:
            start = file.read(1 << 16)
        marked = next((name for mark, name in _STARTS.items() if re.match(mark, start)), None)
        self._encoding = marked or (None if start.startswith(codecs.BOM_UTF8) else encoding)
        self._transcodes = bool(self._encoding or re.search(rb"\r[^\r\n]", start))
        lines = list(islice(self._lines(), MAX_TITLE))
        if any("\0" in line for line in lines):
            raise DataError(f"{path} is no text file; save it as CSV, Parquet or xlsx")
        if not any(line.strip() for line in lines):
            raise DataError(f"{path} is empty")
        found = {separator: _header(lines, separator, wanted) for separator in _SEPARATORS}
        self.separator = max(found, key=lambda separator: found[separator][0])
        _, header, self._skipped = found[self.separator]
        self.decimal = None if self.separator == ";" else "."
        super().__init__(path, header, existing(path).stat().st_size / max(map(len, lines)))

    def read_header_as_data(self) -> None:
        """Take the header for the first row, and name the columns by number."""
        self._skipped -= 1
        super().__init__(self.path, [""] * len(self.names), self.rows)

    @contextmanager
    def _open(self) -> Iterator[Any]:
        """Open the file as bytes; as text if its lines cannot be told apart in bytes."""
        with opened(self.path) as file:
            if not self._transcodes:
                yield file
                return
            try:
                errors = "strict" if self._encoding else "surrogateescape"
                with io.TextIOWrapper(file, self._encoding or "utf-8", errors) as text:
                    yield text
            except (UnicodeError, LookupError) as error:
                raise DataError(f"{self.path}: {error}; check data.encoding") from None

    def _utf8(self, content: bytes) -> bytes:
        try:
            if not content.isascii():
                content.decode()
        except UnicodeDecodeError:
            self.remark = "read as Windows-1252, else set data.encoding"
            lines = content.splitlines(keepends=True)
            if len(lines) > 1:  # files that were joined may differ
                return b"".join(map(self._utf8, lines))
            return content.decode(self._code_page, "replace").encode()
        return content

    def _lines(self) -> Iterator[str]:
        with self._open() as file:
            while line := file.readline(_MAX_ROW_BYTES):
                yield self._utf8(_bytes(line)).decode().lstrip("\ufeff")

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
            if last := (piece + following).rstrip(b"\x1a"):
                yield last

    def _piece(self, file: Any, size: int) -> bytes:
        piece = _bytes(file.read(size) + file.readline(_MAX_ROW_BYTES))
        if self._open_quote(piece) is None:
            return piece
        rest = bytearray()
        while len(rest) < _MAX_ROW_BYTES and (line := _bytes(file.readline(_MAX_ROW_BYTES))):
            rest += line
            if b'"' in line and self._open_quote(b'"' + line) is None:
                break
        return piece + rest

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
        piece = self._utf8(piece)
        if (start := self._open_quote(piece)) is not None:
            raise RowError(len(self._rows(piece[: start + 1])) - 1, "a quotation is not closed")
        if b'"' not in piece or f'{self.separator} "'.encode() not in piece[: 1 << 16]:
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
            arrow_csv.ParseOptions(delimiter=self.separator, newlines_in_values=b'"' in piece),
            arrow_csv.ConvertOptions(
                column_types=types,
                null_values=["", "NA", "N/A", "#N/A", "NULL", "null", "None", "?", "-"],
                decimal_point=self.decimal or ".",
                check_utf8=False,
            ),
        )
        return [c.chunk(0) if c.num_chunks == 1 else c.combine_chunks() for c in table.columns]

    def _rows(self, piece: bytes) -> list[list[str]]:
        rows: list[list[str]] = []
        try:
            rows.extend(filter(None, _reader(io.StringIO(piece.decode(), None), self.separator)))
        except csv.Error as error:
            raise RowError(len(rows), f"{error}; check its quotation marks") from None
        return rows

    def _fitted(self, number: int, row: list[str]) -> list[str]:
        """Return a row in the width of the header, if no value can have changed its column."""
        width = len(self.names)
        if len(row) == width:
            return row
        if len(row) < width and re.match(r"#(\s|\D|$)", row[0]):
            return [""] * width
        note = not "".join(row[1:]).strip() and not re.fullmatch(r"[-+\d.,]+", row[0])
        if note or not "".join(row[width:] + self.header[len(row) :]).strip():
            return (row + [""] * width)[:width]
        remedy = f"quote cells that contain {self.separator!r}" if row[width:] else "complete it"
        raise RowError(number, f"the row has {len(row)} cells, the header {width}; {remedy}")

    def where(self, row: int) -> str:
        """Read the file again up to a row, and return its line."""
        reader, before = _reader(islice(self._lines(), self._skipped, None), self.separator), 0
        if row < 0:
            return f"{self.path}, line {self._skipped}"
        with suppress(csv.Error):
            for cells in reader:
                if (row := row - bool(cells)) < 0:
                    break
                before = reader.line_num
        return f"{self.path}, line {self._skipped + before + 1}"


def _bytes(content: str | bytes) -> bytes:
    return content.encode(errors="surrogateescape") if isinstance(content, str) else content


def _reader(lines: Iterable[str], separator: str) -> Any:
    return csv.reader(lines, delimiter=separator, skipinitialspace=True)


def _header(
    lines: list[str], separator: str, wanted: Collection[str]
) -> tuple[tuple[int, ...], list[str], int]:
    """Return how well a separator fits, the header that it gives, and the header's last line."""
    reader, rows, ends = _reader(lines, separator), [], []
    with suppress(csv.Error):
        for row in reader:
            rows.append([] if row[:1] == ["sep="] else row)
            ends.append(reader.line_num)
    if not rows:
        return (), [""], 1
    index, hits = find_header(rows, wanted)
    width = len(rows[index])
    alike = sum(len(row) == width for row in rows)
    return (hits, width > 1, alike, width), rows[index] or [""], ends[index]
