"""Columns that a program passes, as a table."""

from collections.abc import Collection, Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from paropt_hpc.errors import DataError
from paropt_hpc.train.data.labels import listed
from paropt_hpc.train.data.tables.parsing import Cells, is_text
from paropt_hpc.train.data.tables.table import Table


class InMemory(Table):
    """Columns by name, as a dict or a data frame has them, or rows with the columns `names`."""

    only_data = True

    def __init__(self, x: Any, names: Sequence[str]) -> None:
        if isinstance(x, np.ndarray | list):
            rows = np.asarray(x)
            if rows.shape[1:] != (len(names),):
                raise DataError(f"x must have the columns {listed(names)}, got shape {rows.shape}")
            x = dict(zip(names, rows.T, strict=True))
        try:
            table = pa.table(x)
            columns = (column.combine_chunks() for column in table.columns)
            self._columns = [c.cast(pa.string()) if is_text(c) else c for c in columns]
        except (pa.ArrowException, TypeError) as error:
            raise DataError(f"x must have columns of one length and type each: {error}") from None
        super().__init__("x", table.column_names, len(table))

    def pieces(self) -> Iterator[Any]:
        """Yield all rows at once."""
        yield self._columns

    def cells(self, piece: Any, plain: Collection[int]) -> list[Cells]:
        """Return the columns."""
        return self._columns

    def where(self, row: int) -> str:
        """Return the row as Python numbers it."""
        return "x" if row < 0 else f"x, row {row}"
