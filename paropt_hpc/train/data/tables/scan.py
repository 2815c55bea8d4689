"""One pass over a table: its cells become a matrix, of which only one copy ever exists."""

import functools
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.runs.memory_check import check_memory
from paropt_hpc.train.data.shared_memory import Store
from paropt_hpc.train.data.tables.chunks import Piece, map_pieces
from paropt_hpc.train.data.tables.column_batches import read_together
from paropt_hpc.train.data.tables.column_survey import plain_numbers, rows_of
from paropt_hpc.train.data.tables.columns import ColumnReader, Converted, Tally
from paropt_hpc.train.data.tables.parsing import Cells, is_text
from paropt_hpc.train.data.tables.table import RowError, Table


class Extent(NamedTuple):
    """Of each column of numbers or dates: its extremes as written, and how many cells are empty."""

    low: NDArray[np.float64]
    high: NDArray[np.float64]
    gaps: NDArray[np.intp]

    @classmethod
    def of(cls, columns: NDArray[np.float64]) -> "Extent":
        """Measure an array that has one row for each column of the table."""
        low, high = columns.min(axis=1, initial=np.inf), columns.max(axis=1, initial=-np.inf)
        gaps, some = np.zeros(len(columns), np.intp), np.isnan(low)
        low[some] = np.fmin.reduce(rest := columns[some], axis=1, initial=np.inf)
        high[some] = np.fmax.reduce(rest, axis=1, initial=-np.inf)
        gaps[some] = np.isnan(rest).sum(axis=1)
        return cls(low, high, gaps)

    def merged(self, other: "Extent") -> "Extent":
        """Return the extent of the rows of both."""
        low, high = np.minimum(self.low, other.low), np.maximum(self.high, other.high)
        return Extent(low, high, self.gaps + other.gaps)


class Block(NamedTuple):
    """The rows of a piece as numbers: categories as their codes, empty cells as NaN."""

    x: NDArray[Any]
    y: NDArray[Any]
    piece: Piece
    unlabelled: int
    #: of all rows but the last, which may turn out to be a total; and of that
    extents: tuple[Extent, Extent]


class Scan(NamedTuple):
    """All labelled rows, as in `Block`, and the numbers of the other rows."""

    x: NDArray[Any]
    y: NDArray[Any]
    unlabelled: int
    others: Counter[str]
    extent: Extent


def scan(
    table: Table, readers: Sequence[ColumnReader], label: ColumnReader, dtype: str, store: Store
) -> Scan:
    """Read a table into `store`."""
    offset, labels, count, unlabelled, checked = store.begin(), [], 0, 0, table.rows
    others, extent = Counter[str](), Extent.of(np.empty((len(readers), 0)))
    last = extent
    _check_size(table, checked, len(readers), dtype)
    for block in blocks(table, readers, label, dtype):
        count += len(block.y)
        if count > checked:  # a packed file does not tell its size
            _check_size(table, checked := 1.1 * count, len(readers), dtype)
        store.file.write(block.x.ravel().data)
        labels.append(block.y)
        unlabelled += block.unlabelled
        others += block.piece.others
        if len(block.y):
            extent, last = extent.merged(last).merged(block.extents[0]), block.extents[1]
    y = np.concatenate(labels)
    if label.kind == "number" and not table.all_rows and _ends_with_total(y):
        others[f"{y[-1]:.15g}, the sum of {label.name}"] += 1
        y = y[:-1]
    else:
        extent = extent.merged(last)
    return Scan(store.array(offset, (len(y), len(readers)), dtype), y, unlabelled, others, extent)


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
    plain = {reader.index for reader in readers if reader.plain and reader.kind == "number"}
    work = functools.partial(_convert, table, readers, label, dtype)
    for first, (block, parts) in map_pieces(table, plain, work):
        for place, part in parts.items():
            if part.tally is not None:
                every[place].tally.add(part.tally)
            if every[place].kind == "category":
                column = block.x[:, place] if place < len(readers) else block.y
                column[:] = every[place].coded(part)
            elif part.words is not None:
                every[place].note_unread(part, first)
        yield block


def numbers_of(
    table: Table, readers: Sequence[ColumnReader], cells: list[Cells], rows: NDArray[np.int64]
) -> tuple[NDArray[np.float64], dict[int, Converted]]:
    """Return one row of values for each reader, and the columns of which there is more to note."""
    columns, parts = np.empty((len(readers), len(rows))), {}
    bare: dict[str | None, list[int]] = {}
    alike: dict[tuple[str | None, ...], list[int]] = {}
    for place, reader in enumerate(readers):
        simple = reader.looks == "numbers" and reader.kind == "number" and reader.sign != "%"
        if simple and is_text(cells[reader.index]):
            bare.setdefault(reader.form, []).append(place)
        elif reader.like and reader.like.kind == reader.kind and not reader.is_early and len(rows):
            alike.setdefault((reader.kind, reader.form, reader.unit, reader.sign), []).append(place)
    done = np.zeros(len(readers), bool)
    for mark, places in bare.items():
        texts = [cells[readers[place].index] for place in places]
        values, done[places], words = plain_numbers(texts, mark)
        columns[places] = readers[places[0]].without_missing(values)
        table.empty_words |= words
    for places in alike.values():
        group = [readers[place] for place in places]
        found = read_together(group, [cells[reader.index] for reader in group])
        columns[places], done[places] = found.values, found.done
        table.empty_words |= found.empty_words
        for at in np.flatnonzero(found.done & (found.short_years + found.negated > 0)).tolist():
            tally = Tally(short_years=int(found.short_years[at]), negated=int(found.negated[at]))
            parts[places[at]] = Converted(columns[places[at]], tally=tally)
    for place in np.flatnonzero(~done).tolist():
        part = readers[place].convert(cells[readers[place].index], rows)
        columns[place] = part.values
        if part.words is not None or part.tally is not None:
            parts[place] = part
    return columns, parts


def _convert(
    table: Table,
    readers: Sequence[ColumnReader],
    label: ColumnReader | None,
    dtype: str,
    piece: Piece,
) -> tuple[Block, dict[int, Converted]]:
    """Return a block, and the columns with more to note, which `blocks` handles in order."""
    count, y, of_label = len(piece.rows), np.empty(0), {}
    if label is not None:
        piece, of_label[len(readers)] = _labelled(label, piece)
        y = of_label[len(readers)].values.astype(np.float64)
        _check_finite([label], y[:, None], piece)
    columns, parts = numbers_of(table, readers, piece.columns, piece.rows)
    parts |= of_label
    for place, reader in enumerate([*readers, label] if label else readers):
        if reader.respelt and reader.kind == "number":
            part = parts.get(place) or Converted(columns[place])
            parts[place] = reader.with_spellings(part, piece.columns[reader.index])
    extents = Extent.of(columns[:, :-1]), Extent.of(columns[:, -1:])
    with np.errstate(over="ignore"):
        for place, reader in enumerate(readers):
            if reader.origin or reader.scale != 1:
                columns[place] = (columns[place] - reader.origin) * reader.scale
        x = np.ascontiguousarray(columns.astype(dtype, copy=False).T)
    _check_finite(readers, x, piece)
    kept = piece._replace(columns=[], whole=[]) if label else piece  # predictions repeat the cells
    return Block(x, y, kept, count - len(piece.rows), extents), parts


def _labelled(label: ColumnReader, piece: Piece) -> tuple[Piece, Converted]:
    part = label.convert(piece.columns[label.index], piece.rows)
    if label.kind == "category":
        keep = np.array([word is not None for word in part.words], bool)[part.values]
    else:
        keep = ~np.isnan(part.values)
    if keep.all():
        return piece, part
    columns = rows_of(piece.columns, np.flatnonzero(keep))
    piece = piece._replace(columns=columns, rows=piece.rows[keep])
    return piece, part._replace(values=part.values[keep])


def _check_finite(readers: Sequence[ColumnReader], x: NDArray[Any], piece: Piece) -> None:
    if (infinite := np.isinf(x)).any():
        row, place = np.argwhere(infinite)[0]
        raise RowError(
            piece.rows[row],
            f"column {readers[place].name!r} is infinite, or so large beside its other numbers "
            f"that {x.dtype} cannot hold both; correct or empty it, or list it in data.missing",
        )
