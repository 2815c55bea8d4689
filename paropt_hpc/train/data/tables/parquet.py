"""Parquet files, read by pyarrow."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import pyarrow as pa
from pyarrow import parquet

from paropt_hpc.errors import DataError
from paropt_hpc.train.data.files import existing
from paropt_hpc.train.data.tables.parsing import Cells, is_text
from paropt_hpc.train.data.tables.table import Table


class Parquet(Table):
    """A Parquet file; columns of lists, records or bytes count as empty."""

    only_data = True

    def __init__(self, path: str) -> None:
        self.path = path
        with self._open() as file:
            super().__init__(path, file.schema_arrow.names, file.metadata.num_rows)

    @contextmanager
    def _open(self) -> Iterator[Any]:
        try:
            with parquet.ParquetFile(
                existing(self.path), buffer_size=1 << 16, pre_buffer=False
            ) as file:
                yield file
        except (OSError, UnicodeError, pa.ArrowException) as error:
            raise DataError(f"{self.path} is not a complete Parquet file: {error}") from None

    def pieces(self) -> Iterator[Any]:
        """Yield record batches."""
        with self._open() as file:
            yield from file.iter_batches(max(1024, 2**20 // max(8, len(self.names))))

    def cells(self, piece: Any, plain: Collection[int]) -> list[Cells]:
        """Return numbers as they are, and all else as text."""
        return [_text(cells) if is_text(cells) else cells for cells in piece.columns]

    def where(self, row: int) -> str:
        """Return the number of a row, from 1."""
        return self.path if row < 0 else f"{self.path}, row {row + 1}"


def _text(cells: Cells) -> Cells:
    try:
        text = cells.cast(pa.string())
    except pa.ArrowException:
        return pa.nulls(len(cells), pa.string())
    return text.cast(pa.float64()) if pa.types.is_decimal(cells.type) else text
