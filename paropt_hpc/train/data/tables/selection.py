"""Decides which columns of a table a model uses, and as what."""

import functools
import re
from collections import Counter
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from paropt_hpc.errors import ConfigError
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.scaling import Moments
from paropt_hpc.train.data.tables.categories import count_categories
from paropt_hpc.train.data.tables.cells import (
    Cells,
    as_floats,
    common_unit,
    is_text,
    matches,
    parse_numbers,
)
from paropt_hpc.train.data.tables.columns import ColumnReader, make_readers
from paropt_hpc.train.data.tables.features import Column
from paropt_hpc.train.data.tables.pieces import in_threads, sample
from paropt_hpc.train.data.tables.table import Table

__all__ = ["Selection"]

MAX_CATEGORIES = 1000  # of a column; rarer ones count as unknown
_FEW = 20  # different values
# Names of columns whose whole numbers are no quantities, and of those that may number the rows.
_CODE = re.compile(r"(?i:(^|[\W_])(id|zip|zip.?code|post(al)?.?code|plz)$|^id[\W_])|[a-z]I[dD]$")
_SERIAL = re.compile(
    r"(?i)^(column 1|unnamed: 0.*|__index_level_\d+__|#|index|idx|row.?(names|number)?|key)$"
    r"|(^|[\W_])(no|nr)\.?$"
)
_AXIS = re.compile(
    r"(?i)([a-z]\d*$|time|day|week|month|year|hour|min|sec|step|age|cycle"
    r"|level|dose|size|temp|depth|jahr|monat|woche|alter)"
)


class Selection:
    """The columns of a table: guessed from its first rows, then checked against all.

    Attributes
    ----------
    label : ColumnReader
    readers : list of ColumnReader
        Of the columns that may become features.
    left_out : dict
        The reason, by the name of the column.
    """

    def __init__(self, table: Table, label: int, config: DataConfig) -> None:
        self._table, self._config, cells = table, config, sample(table)
        readers, stated = make_readers(table, cells, config), self._stated(label)
        self.label = readers[label]
        self.left_out: dict[str, str] = {}
        for reader, some in zip(readers, cells, strict=True):
            if stated.get(reader.index) == "ignore":
                self.left_out[reader.name] = "ignored"
            elif reader.index in stated:
                reader.stated = True
                reader.kind = "number" if stated[reader.index] == "numeric" else "category"
                reader.use_unit(common_unit(reader.text(some).drop_null()), some)
            else:
                self._guess(reader, some)
        self.readers = [r for r in readers if r is not self.label and r.name not in self.left_out]
        for reader in self.readers:
            if reader.kind == "number" and config.scale in ("auto", "standard"):
                reader.origin = _origin(reader, cells[reader.index])

    def _stated(self, label: int) -> dict[int, str]:
        """Return the key of the settings that names a column, for those that one does."""
        stated = {label: "numeric"} if self._config.task == "regression" else {}
        for key in ("ignore", "categorical", "numeric"):
            for name in getattr(self._config, key) or ():
                index = self._table.index(name, f"for data.{key}")
                if stated.setdefault(index, key) != key or (index, key) == (label, "ignore"):
                    raise ConfigError(
                        f"column {name!r} has another role; remove it from data.{key}"
                    )
        return stated

    def _guess(self, reader: ColumnReader, cells: Cells) -> None:
        reader.guess(cells)
        if reader is self.label:
            # Classes such as 01 or "6 months" are predicted as the user writes them.
            spelled = reader.unit or matches(reader.text(cells), r"^0\d$").any()
            if reader.kind != "number" or (spelled and len(cells.unique()) <= _FEW):
                reader.kind = "category"
            return
        named_code = reader.kind == "number" and _CODE.search(reader.name)
        if named_code and not matches(reader.text(cells), r"[.,]\d*[1-9]$").any():
            reader.kind = "category"
        if reader.kind == "date" and reader.form is None:
            reader.form = reader.date_order(self._table)
        if reader.kind == "date" and reader.form is None:
            self.left_out[reader.name] = "day or month first? write dates as 2024-12-31"
        elif reader.kind == "category" and len(cells.unique()) == len(cells) >= 1000:
            self.left_out[reader.name] = "identifier or free text"

    def revise(self, x: NDArray[Any], y: NDArray[Any]) -> bool:
        """Change the kinds that later rows contradict; return whether to read the table again.

        Raises
        ------
        DataError
            A column of numbers or dates has some other cells.
        """
        pairs = [(self.label, y), *zip(self.readers, x.T, strict=True)]
        wrong = [(reader, values[~np.isnan(values)]) for reader, values in pairs if reader.unread]
        for reader, values in wrong:
            if reader.stated or not _is_mixed(reader, values):
                remedy = "correct it, or list it in data.missing or the column in data.categorical"
                raise reader.fault(
                    self._table, remedy + " or data.ignore" * (reader is not self.label)
                )
            was_empty = reader.kind == "number" and not values.size and reader is not self.label
            if was_empty:
                reader.guess(pa.array(reader.unread))
            if not (was_empty and reader.kind == "date" and reader.form):
                reader.kind = "category"
            reader.unread, reader.unread_count, reader.origin = [], 0, 0.0
        return bool(wrong)

    def columns(self, x: NDArray[Any], rows: NDArray[Any]) -> dict[int, Column]:
        """Return the columns to use, by their place in `x`, as measured on its training `rows`."""
        parts = np.array_split(rows, min(len(rows), 1 + x.size // 2**18))
        each = in_threads(lambda part: Moments.of(x.take(part, axis=0)), parts)
        moments, found = functools.reduce(Moments.merged, each), {}
        figures = zip(self.readers, moments.known, moments.mean, moments.deviation, strict=True)
        for place, (reader, known, mean, deviation) in enumerate(figures):
            form = reader.form if reader.kind == "date" else None
            gaps = bool(known < len(rows))
            column = Column(
                reader.name, reader.kind, form, reader.stated, gaps=gaps, unit=reader.unit
            )
            if not deviation and not (known and column.gaps):
                if known or self._table.header[reader.index]:
                    self.left_out[reader.name] = "constant" if known else "no values"
            elif reader.kind == "category":
                if categories := self._categories(reader, x[rows, place]):
                    found[place] = replace(column, categories=categories)
            elif len(self.readers) > 1 and _numbers_the_rows(reader, x[:, place]):
                self.left_out[reader.name] = "row number"
            else:
                found[place] = replace(
                    column, origin=reader.origin, fill=mean, shift=mean, factor=1 / (deviation or 1)
                )
        return _rescaled(found, self._config.scale, x, parts)

    def _categories(self, reader: ColumnReader, codes: NDArray[Any]) -> list[str]:
        counts = Counter[str]() if reader.overflows else count_categories(reader.codes, codes)
        unique = len(counts) == counts.total() or len(counts) > max(_FEW, counts.total() / 2)
        if unique and not reader.stated:
            self.left_out[reader.name] = "identifier or free text"
            return []
        if len(counts) > MAX_CATEGORIES:
            self.left_out[f"{len(counts) - MAX_CATEGORIES:,} values of {reader.name}"] = "rare"
        frequent = dict(counts.most_common(MAX_CATEGORIES))
        return [name for name in counts if name in frequent]


def _origin(reader: ColumnReader, cells: Cells) -> float:
    values = (
        parse_numbers(reader.text(cells), reader.form or ".")
        if is_text(cells)
        else as_floats(cells)
    )
    values = values[np.isfinite(values)].astype(np.float64)
    return float(values[0]) if values.size and 0 < np.ptp(values) < 1e-3 * abs(values[0]) else 0.0


def _is_mixed(reader: ColumnReader, numbers: NDArray[Any]) -> bool:
    """Return whether words belong to a column, as in "1, 2, 3+", rather than being slips."""
    words = pa.array(reader.unread)
    if any(np.isfinite(parse_numbers(words, mark)).all() for mark in ".,"):
        return False
    different, count = len(words.unique()), reader.unread_count
    if np.unique(numbers).size <= _FEW:
        return count >= min(3 * different, numbers.size)
    return different > 5 and count > 0.1 * numbers.size and not (numbers % 1).any()


def _numbers_the_rows(reader: ColumnReader, values: NDArray[Any]) -> bool:
    """Return whether a column only numbers the rows: in a sorted table it gives the label away."""
    if reader.stated or reader.kind != "number":
        return False
    values = values[:100_000]
    if _SERIAL.search(reader.name):
        return not (values % 1).any() and np.unique(values).size == values.size
    first = reader.index == 0 and values.size >= _FEW and not _AXIS.match(reader.name)
    return bool(first and (np.diff(values) == 1).mean() > 0.9)


def _rescaled(
    columns: dict[int, Column], how: str, x: NDArray[Any], parts: list[NDArray[Any]]
) -> dict[int, Column]:
    """Return standardised columns with the scaling that ``data.scale`` asks for."""
    if how in ("auto", "standard"):
        return columns
    places, largest = [place for place, c in columns.items() if c.kind != "category"], 0.0
    for part in parts if how == "max" else ():
        largest = float(np.nanmax(np.abs(x[part][:, places]), initial=largest))
    return {place: replace(c, shift=0.0, factor=1 / (largest or 1)) for place, c in columns.items()}
