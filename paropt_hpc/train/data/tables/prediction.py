"""Reads further tables with the columns, the notation and the scaling of a training.

Percentages are converted to what fits the training range, with a warning. A bare number takes the
column's unit, and another unit is an error. Values far outside the range, unknown categories and
new gaps get a warning.
"""

import logging
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import DataError
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.labels import listed
from paropt_hpc.train.data.tables import report
from paropt_hpc.train.data.tables.categories import count_words, look_up
from paropt_hpc.train.data.tables.chunks import Piece, open_table, sample
from paropt_hpc.train.data.tables.column_batches import make_readers
from paropt_hpc.train.data.tables.columns import ColumnReader
from paropt_hpc.train.data.tables.currency_and_percent import same_sign
from paropt_hpc.train.data.tables.delimited import Delimited
from paropt_hpc.train.data.tables.features import Column, Features
from paropt_hpc.train.data.tables.parsing import (
    ISO,
    category_key,
    date_orders,
    looks_empty,
    visible,
)
from paropt_hpc.train.data.tables.report import counted, shown, some_of, with_counts
from paropt_hpc.train.data.tables.scan import blocks
from paropt_hpc.train.data.tables.table import Table

_log = logging.getLogger(__name__)

_BLOCK = 1 << 20  # cells that are compared at once


class DriftCounter:
    """Counts what the training lacked in new rows: gaps, categories, and numbers far outside."""

    def __init__(self, columns: Sequence[Column], readers: Sequence[ColumnReader]) -> None:
        self._columns, self._readers = columns, readers
        self._low, self._high, self._zero = np.array([*map(_bounds, columns)]).T
        self._gaps, self._far = np.zeros((2, len(columns)), np.intp)
        self._examples = np.zeros(len(columns))
        self._words = {place: Counter[int]() for place, c in enumerate(columns) if c.categories}

    def add(self, matrix: NDArray[Any]) -> None:
        """Look at further rows."""
        for rows in np.array_split(matrix, 1 + matrix.size // _BLOCK):
            far = ((rows < self._low) | (rows > self._high)) & (rows != self._zero)
            for place in np.flatnonzero(far.any(axis=0) & (self._far == 0)).tolist():
                self._examples[place] = rows[far[:, place].argmax(), place]
            self._far += far.sum(axis=0)
            self._gaps += np.isnan(rows).sum(axis=0)
        for place, counts in self._words.items():
            counts.update(dict(enumerate(count_words((), matrix[:, place]))))

    def remarks(self, lookups: Mapping[int, NDArray[Any]]) -> Iterator[str]:
        """Yield a sentence for each finding; `lookups` are as in `Features`."""
        gaps = zip(self._columns, self._gaps.tolist(), strict=True)
        if new := [f"{column.name} ({n:,})" for column, n in gaps if n and not column.gaps]:
            yield f"empty cells in {listed(new)} count as the mean, or no category"
        yield from some_of(text for reader in self._readers for text in report.about_signs(reader))
        yield from some_of(map(self._about_range, np.flatnonzero(self._far).tolist()))
        yield from some_of(text for pair in lookups.items() for text in self._about_words(*pair))

    def _about_range(self, place: int) -> str:
        column = self._columns[place]
        value = self._examples[place] / column.scale + column.origin
        example = shown(
            column, value if column.origin or column.kind == "date" else float(f"{value:.6g}")
        )
        return (
            f"column {column.name!r} has {counted(self._far[place], 'value')} far outside the "
            f"training's {shown(column, column.low)} to {shown(column, column.high)}, such as "
            f"{example}; check its unit, and do not trust these predictions"
        )

    def _about_words(self, place: int, lookup: NDArray[Any]) -> Iterator[str]:
        column, counts = self._columns[place], self._words[place]
        unknown, similar = {}, {}
        for word, code in self._readers[place].codes.items():
            if lookup[code] < 0:
                unknown[word] = counts[code]
            elif (name := column.categories[lookup[code]]) != visible(word):
                similar[word, name] = counts[code]
        if unknown:
            yield (
                f"column {column.name!r} has values that the model does not know, and ignores: "
                f"{with_counts(unknown)}"
            )
        if similar:
            yield (
                f"column {column.name!r}: read {report.read_as(similar)}; "
                "a model that is trained with data.categorical tells letter case apart"
            )


def _bounds(column: Column) -> tuple[float, float, float]:
    """Return beyond what a value is far outside, and one value that is not, as in the matrix.

    That is further from the range than the range is wide. A positive quantity has little room
    below, so there a tenth of the lowest value is far too, as kilograms in a column of grams.
    """
    if not column.usual:
        return -np.inf, np.inf, np.nan
    low, high = column.low, column.high
    width = high - low or 1e-6 * abs(high)
    lowest, highest, zero = low - width, high + width, np.nan
    if column.kind == "number" and lowest < 0 <= low:
        lowest, zero = min(low / 10, low - width / 100), 0.0
    origin, scale = column.origin, column.scale
    return (lowest - origin) * scale, (highest - origin) * scale, (zero - origin) * scale


class NewTable:
    """A table that has the columns of a `Dataset.schema`, in any order, format and dialect.

    The user can name the encoding of its text by `setting`.
    """

    def __init__(
        self,
        source: str | Table,
        schema: Mapping[str, Any],
        config: DataConfig,
        setting: str = "data.encoding",
    ) -> None:
        self._columns = [Column(**column) for column in schema["columns"]]
        names = [column.name for column in self._columns]
        self.table = table = (
            open_table(source, names, config, setting) if isinstance(source, str) else source
        )
        further = {*table.names} - {*schema["names"]}
        for name in names:
            table.index(name, "that the model was trained with")
            twice = f"{name} (2)"
            if further and table.find(twice) is not None and twice not in schema["names"]:
                raise DataError(f"{table.where(-1)}: two columns are named {name!r}; rename one")
        if table.separator == schema["separator"]:
            table.decimal = schema["decimal"]
        table.categories = {category_key(word) for c in self._columns for word in c.categories}
        self._sample = sample(table)
        self._all = make_readers(table, self._sample, config)
        self.readers = [*map(self.reader, self._columns)]
        self._lookups = {
            i: np.empty(0, np.intp) for i, c in enumerate(self._columns) if c.categories
        }
        self._unusual = DriftCounter(self._columns, self.readers)

    def reader(self, column: Column) -> ColumnReader:
        """Return the reader of a column, which reads it as the training did."""
        reader = self._all[self.table.index(column.name, "that the model was trained with")]
        reader.kind, reader.stated, reader.trained = column.kind, column.stated, True
        reader.origin, reader.scale, reader.is_early = column.origin, column.scale, column.is_early
        reader.sign, reader.usual = column.sign, column.usual
        words = column.categories if reader.missing else filter(looks_empty, column.categories)
        reader.kept = frozenset(() if column.is_early else words)
        reader.use_unit(column.unit, self._sample[reader.index])
        if column.kind == "number" and (unit := self.table.unit(reader.index)):
            self._check_unit(reader, unit)
        if column.kind == "date" and reader.like and not column.is_early:
            own = reader.like.form if reader.like.kind == "date" else ISO
            reader.form = column.form if own == ISO else own
        elif column.kind == "date":
            orders = date_orders(reader.text(self._sample[reader.index]))
            own = reader.date_order(self.table) if len(orders) > 1 else next(iter(orders), None)
            reader.form = column.form if own in (None, ISO) else own
            if len(orders) > 1 and reader.form == ISO:
                raise DataError(
                    f"{self.table.where(0)}: the dates in column {column.name!r} may begin with "
                    "the day or the month; write them as 2024-12-31"
                )
        return reader

    def _check_unit(self, reader: ColumnReader, unit: str) -> None:
        """Compare the row of units with the training."""
        if (trained := reader.unit or reader.sign) and not same_sign(unit, trained):
            raise DataError(
                f"{self.table.path}: column {reader.name!r} is in {unit}, but the model was "
                f"trained in {trained}; convert it, or spell the unit alike"
            )
        if reader.sign == "%":  # the bare numbers below are no fractions
            reader.sign, reader.unit = "", "%"

    def features(self, matrix: NDArray[Any]) -> Features:
        """Return the features of rows that `readers` have read; raise DataError if they failed."""
        for reader in self.readers:
            if reader.unread:
                unit = f", or convert it to {reader.unit}" if reader.unit else ""
                raise reader.fault(self.table, f"correct or empty it{unit}")
        for place, known in self._lookups.items():
            if words := [*islice(self.readers[place].codes, len(known), None)]:
                self._lookups[place] = np.r_[known, look_up(words, self._columns[place])]
        self._unusual.add(matrix)
        return Features(
            matrix, np.arange(len(matrix)), dict(enumerate(self._columns)), self._lookups
        )

    def warn(self) -> None:
        """Warn of all that has differed from the training."""
        if self.table.units and not any(column.unit or column.sign for column in self._columns):
            _log.warning("%s: %s", self.table.path, report.about_units(self.table, "--all-rows"))
        for text in self._unusual.remarks(self._lookups):
            _log.warning("%s: %s", self.table.path, text)

    def parts(self, dtype: str) -> Iterator[tuple[Features, Piece]]:
        """Yield the features of all samples and their cells, piece by piece; then `warn`."""
        others = Counter[str]()
        self.table.numeric = {reader.index for reader in self.readers if reader.kind != "category"}
        for reader in self.readers:
            reader.plain = False  # keeps the text of the cells
        for block in blocks(self.table, self.readers, None, dtype):
            others += block.piece.others
            if empty := len(block.piece.whole[0]) - len(block.x) - block.piece.others.total():
                others[""] += empty
            yield self.features(block.x), block.piece
        if others:
            _log.warning(
                "%s: no prediction for %s of totals, notes or nothing: %s; --all-rows makes one",
                *(self.table.path, counted(others.total(), "row"), with_counts(others)),
            )
        self.warn()


def by_position(config: DataConfig, features: int) -> NewTable:
    """Open a table of numbers for a model of arrays, whose features have no names."""
    table = open_table(config.source, (), config, "--encoding")
    header = table.header[table.row_names :]
    numbered = header == [*map(str, range(len(header)))]  # as pandas names them
    if table.lacks_header and not (numbered and features > 2) and not table.only_data:
        if not isinstance(table, Delimited):
            raise DataError(f"{table.where(-1)}: add a first row that names the columns")
        table.read_header_as_data()
    names = table.names[table.row_names :]
    if len(names) > features:
        names = [name for name in names if name.lower() not in ("label", "target", "class", "y")]
    if len(names) != features:
        raise DataError(
            f"{table.path} has {len(table.names):,} columns; the model was trained on arrays, so "
            f"it needs exactly their {features:,} features, in their order"
        )
    columns = [{"name": n, "kind": "number", "fill": math.nan, "is_early": True} for n in names]
    return NewTable(table, {"columns": columns, "names": names, "separator": None}, config)
