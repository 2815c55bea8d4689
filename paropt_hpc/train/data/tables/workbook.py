"""Workbooks of Excel and LibreOffice, read by calamine."""

import inspect
import re
import zipfile
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any

import pyarrow as pa

from paropt_hpc._util.table_layout import MAX_TITLE, count_names, find_header, find_units
from paropt_hpc.errors import DataError
from paropt_hpc.runs.memory_check import check_memory
from paropt_hpc.train.data.files import existing, require
from paropt_hpc.train.data.labels import listed
from paropt_hpc.train.data.tables.parsing import Cells
from paropt_hpc.train.data.tables.table import Table, name_key


class Workbook(Table):
    """The sheet named `sheet`, or else the visible one that has the `wanted` columns."""

    def __init__(
        self, path: str, wanted: Collection[str], sheet: str | None = None, *, units: bool = True
    ) -> None:
        calamine = require("python_calamine", "python-calamine", "reading a workbook")
        with suppress(zipfile.BadZipFile), zipfile.ZipFile(existing(path)) as archive:
            check_memory(3 * sum(part.file_size for part in archive.infolist()), path, "use CSV")
        try:
            with existing(path).open("rb") as file:
                book = calamine.CalamineWorkbook.from_filelike(file)
            shown = calamine.SheetVisibleEnum.Visible
            names = [
                one.name
                for one in book.sheets_metadata
                if (name_key(one.name) == name_key(sheet) if sheet else one.visible == shown)
            ]
            sheets = [_sheet(book, name) for name in names]
        except calamine.CalamineError as error:
            raise DataError(f"{path} is no readable workbook: {error}; save it again") from None
        if not sheets:
            raise DataError(f"{path} has no sheet {sheet!r}, only {listed(book.sheet_names, 30)}")
        chosen, self._first = _choose(path, sheets, wanted)
        self._sheet = f"sheet {chosen.name!r}"
        self.remark = self._sheet if len(book.sheet_names) > 1 else ""
        header, *self._rows = chosen.to_python()[self._first :]
        self._first += chosen.start[0]
        super().__init__(path, [*map(_text, header)], len(self._rows))
        if units and self._rows:
            first, *below = ([*map(_text, row)] for row in self._rows[:20])
            self.units = find_units(first, below)
            del self._rows[: bool(self.units)]

    def pieces(self) -> Iterator[Any]:
        """Yield all rows at once: the library has read them all."""
        if self._rows:
            yield self._rows

    def cells(self, piece: Any, plain: Collection[int]) -> list[Cells]:
        """Return columns of numbers as such, and others as text."""
        return [*map(_column, zip(*piece, strict=True))]

    def where(self, row: int) -> str:
        """Return the row as a spreadsheet numbers it."""
        number = self._first + row + 2 + bool(self.units and row >= 0)
        return f"{self.path}, {self._sheet}, row {number}"


def _sheet(book: Any, name: str) -> Any:
    """Return a sheet. From 0.12 on, calamine warns unless told whether to list merged cells."""
    if "load_merged_cells" in inspect.signature(book.get_sheet_by_name).parameters:
        return book.get_sheet_by_name(name, load_merged_cells=False)
    return book.get_sheet_by_name(name)


def _choose(path: str, sheets: list[Any], wanted: Collection[str]) -> tuple[Any, int]:
    """Return the sheet with the most wanted names, and the row of its header."""
    found = []
    for sheet in sheets:
        if rows := [[*map(_text, row)] for row in sheet.to_python(nrows=MAX_TITLE)]:
            first, hits = find_header(rows, count_names(wanted))
            found.append((hits, sheet, first))
    if not found:
        raise DataError(f"{path} is empty")
    most = max(hits for hits, _, _ in found)
    best = [(sheet, first) for hits, sheet, first in found if hits == most]
    if most and len(best) > 1:
        raise DataError(
            f"{path}: the sheets {listed([sheet.name for sheet, _ in best])} all have "
            f"{listed([*wanted], 3)}; choose one with --sheet or data.sheet"
        )
    return max(best, key=lambda one: one[0].height)


def _column(values: Sequence[Any]) -> Cells:
    if all(type(value) in (int, float) or value == "" for value in values):
        return pa.array([None if value == "" else float(value) for value in values], pa.float64())
    return pa.array([*map(_text, values)], pa.string())


def _text(value: Any) -> str:
    if isinstance(value, float):  # a fourth decimal tells 1.234 from thousands
        return re.sub(r"(\.\d{3})$", r"\g<1>0", str(value).removesuffix(".0"))
    return str(value)
