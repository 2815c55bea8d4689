"""Reads further tables with the columns and the scaling of a training."""

import logging
import math
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import DataError
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.labels import listed
from paropt_hpc.train.data.tables.categories import look_up
from paropt_hpc.train.data.tables.cells import ISO, category_key, date_orders
from paropt_hpc.train.data.tables.columns import ColumnReader, make_readers
from paropt_hpc.train.data.tables.delimited import Delimited
from paropt_hpc.train.data.tables.features import Column, Features
from paropt_hpc.train.data.tables.pieces import open_table, sample
from paropt_hpc.train.data.tables.scan import blocks
from paropt_hpc.train.data.tables.table import Table

__all__ = ["NewTable", "by_position"]

_log = logging.getLogger(__name__)


class NewTable:
    """A table that has the columns of a `Dataset.schema`, in any order, format and dialect.

    Text that is not Unicode is read in `code_page`, by default that of Western Windows.
    """

    def __init__(
        self,
        source: str | Table,
        schema: Mapping[str, Any],
        config: DataConfig,
        code_page: str | None = None,
    ) -> None:
        self._columns = [Column(**column) for column in schema["columns"]]
        names = [column.name for column in self._columns]
        self.table = table = (
            open_table(source, names, config, code_page) if isinstance(source, str) else source
        )
        for name in names:
            table.index(name, "that the model was trained with")
            twice = f"{name} (2)"
            if table.find(twice) is not None and twice not in schema["names"]:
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

    def reader(self, column: Column) -> ColumnReader:
        """Return the reader of a column, which reads it as the training did."""
        reader = self._all[self.table.index(column.name, "that the model was trained with")]
        reader.kind, reader.stated, reader.origin = column.kind, column.stated, column.origin
        reader.trained = True
        reader.use_unit(column.unit, self._sample[reader.index])
        if column.kind == "date":
            orders = date_orders(reader.text(self._sample[reader.index]))
            own = reader.date_order(self.table) if len(orders) > 1 else next(iter(orders), None)
            reader.form = column.form if own in (None, ISO) else own
            if len(orders) > 1 and reader.form == ISO:
                raise DataError(
                    f"{self.table.where(0)}: the dates in column {column.name!r} may begin with "
                    "the day or the month; write them as 2024-12-31"
                )
        return reader

    def features(self, matrix: NDArray[Any]) -> Features:
        """Return the features of rows that `readers` have read; raise DataError if they failed."""
        for reader in self.readers:
            if reader.unread:
                raise reader.fault(self.table, "correct or empty it")
        for place, known in self._lookups.items():
            if words := [*islice(self.readers[place].codes, len(known), None)]:
                self._lookups[place] = np.r_[known, look_up(words, self._columns[place].categories)]
        return Features(
            matrix, np.arange(len(matrix)), dict(enumerate(self._columns)), self._lookups
        )

    def parts(self, dtype: str) -> Iterator[tuple[Features, list[Any]]]:
        """Yield features and cells of all rows, piece by piece; then warn of what was unusual."""
        gaps, others, path = np.zeros(len(self.readers), bool), 0, self.table.path
        for reader in self.readers:
            reader.plain = False  # keeps the text of the cells
        for block in blocks(self.table, self.readers, None, dtype):
            gaps, others = gaps | np.isnan(block.x).any(axis=0), others + block.piece.others
            yield self.features(block.x), block.piece.columns
        if others:
            _log.warning("%s: rows of totals or notes are left out: %d", path, others)
        if new := [
            c.name for c, has in zip(self._columns, gaps, strict=True) if has and not c.gaps
        ]:
            _log.warning(
                "%s: empty cells in %s count as the mean, or no category", path, listed(new)
            )
        for place, lookup in self._lookups.items():
            reader = self.readers[place]
            if unseen := [repr(word) for word, code in reader.codes.items() if lookup[code] < 0]:
                text = "%s: column %r has values that the model does not know, and ignores: %s"
                _log.warning(text, path, reader.name, listed(unseen, 5))


def by_position(config: DataConfig, features: int) -> NewTable:
    """Open a table of numbers for a model of arrays, whose features have no names."""
    table = open_table(config.source, (), config)
    numbered = table.header == [*map(str, range(len(table.header)))]  # as pandas names them
    if table.lacks_header and not (numbered and features > 2) and not table.only_data:
        if not isinstance(table, Delimited):
            raise DataError(f"{table.where(-1)}: add a first row that names the columns")
        table.read_header_as_data()
    names = table.names
    if len(names) > features:
        names = [name for name in names if name.lower() not in ("label", "target", "class", "y")]
    if len(names) != features:
        raise DataError(
            f"{table.path} has {len(table.names):,} columns; the model was trained on arrays, so "
            f"it needs exactly their {features:,} features, in their order"
        )
    columns = [{"name": name, "kind": "number", "fill": math.nan} for name in names]
    return NewTable(table, {"columns": columns, "names": names, "separator": None}, config)
