"""One pass over a table: its cells become a matrix, of which only one copy ever exists."""

import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from paropt_hpc.train.data.shared import Store
from paropt_hpc.train.data.tables.columns import ColumnReader, Converted
from paropt_hpc.train.data.tables.pieces import Piece, map_pieces
from paropt_hpc.train.data.tables.table import RowError, Table
from paropt_hpc.train.memory import check_memory

__all__ = ["Block", "Scan", "blocks", "scan"]


class Block(NamedTuple):
    """The rows of a piece as numbers: categories as their codes, empty cells as NaN."""

    x: NDArray[Any]
    y: NDArray[Any]
    piece: Piece
    unlabelled: int


class Scan(NamedTuple):
    """All labelled rows, as in `Block`, and the numbers of the other rows."""

    x: NDArray[Any]
    y: NDArray[Any]
    unlabelled: int
    others: int


def scan(
    table: Table, readers: Sequence[ColumnReader], label: ColumnReader, dtype: str, store: Store
) -> Scan:
    """Read a table into `store`."""
    offset, labels, count, unlabelled, others, checked = store.begin(), [], 0, 0, 0, table.rows
    _check_size(table, checked, len(readers), dtype)
    for block in blocks(table, readers, label, dtype):
        count += len(block.y)
        if count > checked:  # a packed file does not tell its size
            _check_size(table, checked := 1.1 * count, len(readers), dtype)
        store.file.write(block.x.ravel().data)
        labels.append(block.y)
        unlabelled, others = unlabelled + block.unlabelled, others + block.piece.others
    x, y = store.array(offset, (count, len(readers)), dtype), np.concatenate(labels)
    if label.kind == "number" and _ends_with_total(y):
        x, y, others = store.array(offset, (count - 1, len(readers)), dtype), y[:-1], others + 1
    return Scan(x, y, unlabelled, others)


def _check_size(table: Table, rows: float, columns: int, dtype: str) -> None:
    check_memory(
        rows * (columns * np.dtype(dtype).itemsize + 40),  # with labels and their split
        f"{table.path}, with about {rows:,.0f} rows of {columns:,} columns,",
        "leave columns out with data.ignore, or save it as .npy or HDF5, which stay on disk",
    )


def _ends_with_total(y: NDArray[Any]) -> bool:
    """Return whether the last label is the sum of the others, whatever its row is called."""
    if len(y) < 5 or not math.isclose(y[-1], y[:-1].sum(), rel_tol=1e-5):
        return False
    return bool(abs(y[-1]) > 2 * np.abs(y[:-1]).max())


def blocks(
    table: Table, readers: Sequence[ColumnReader], label: ColumnReader | None, dtype: str
) -> Iterator[Block]:
    """Yield the rows of a table; with `label`, those that have one. The readers take notes."""
    every = [*readers, label] if label else readers
    plain = {reader.index for reader in every if reader.plain and reader.kind == "number"}
    work = functools.partial(_convert, readers, label, dtype)
    for first, (block, parts) in map_pieces(table, plain, work):
        for place, part in parts.items():
            if every[place].kind == "category":
                column = block.x[:, place] if place < len(readers) else block.y
                column[:] = every[place].coded(part)
            else:
                every[place].note_unread(part, first)
        yield block


def _convert(
    readers: Sequence[ColumnReader], label: ColumnReader | None, dtype: str, piece: Piece
) -> tuple[Block, dict[int, Converted]]:
    """Return a block, and the columns that have words, which `blocks` handles in order."""
    count, y, parts = len(piece.rows), np.empty(0), {}
    if label is not None:
        piece, parts[len(readers)] = _labelled(label, piece)
        y = parts[len(readers)].values.astype(np.float64)
        _check_finite([label], y[None], piece)
    columns = np.empty((len(readers), len(piece.rows)), dtype)
    with np.errstate(over="ignore"):
        for place, reader in enumerate(readers):
            parts[place] = reader.convert(piece.columns[reader.index], piece.rows)
            columns[place] = parts[place].values
    _check_finite(readers, columns, piece)
    kept = piece._replace(columns=[]) if label else piece  # only predictions repeat the cells
    block = Block(np.ascontiguousarray(columns.T), y, kept, count - len(piece.rows))
    return block, {place: part for place, part in parts.items() if part.words is not None}


def _labelled(label: ColumnReader, piece: Piece) -> tuple[Piece, Converted]:
    part = label.convert(piece.columns[label.index], piece.rows)
    if label.kind == "category":
        keep = np.array([word is not None for word in part.words], bool)[part.values]
    else:
        keep = ~np.isnan(part.values)
    if keep.all():
        return piece, part
    mask = pa.array(keep)
    piece = Piece([cells.filter(mask) for cells in piece.columns], piece.rows[keep], piece.others)
    return piece, part._replace(values=part.values[keep])


def _check_finite(readers: Sequence[ColumnReader], columns: NDArray[Any], piece: Piece) -> None:
    if (infinite := np.isinf(columns)).any():
        row, place = np.argwhere(infinite.T)[0]
        raise RowError(
            piece.rows[row],
            f"column {readers[place].name!r} is infinite as {columns.dtype}; correct or empty it",
        )
