"""Opens a table of any format, and works through its rows of data on several threads."""

import os
import re
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import chain, islice, pairwise
from typing import Any, NamedTuple, TypeVar

import numpy as np
import pyarrow.compute as pc
from numpy.typing import NDArray

from paropt_hpc.errors import DataError
from paropt_hpc.kernels import rng
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.files import TABLES, detect_format
from paropt_hpc.train.data.tables.cells import Cells, as_text, category_key, is_text, matches
from paropt_hpc.train.data.tables.delimited import Delimited
from paropt_hpc.train.data.tables.parquet import Parquet
from paropt_hpc.train.data.tables.table import RowError, Table
from paropt_hpc.train.data.tables.workbook import Workbook

__all__ = ["Piece", "in_threads", "map_pieces", "open_table", "sample"]

_T = TypeVar("_T")
_R = TypeVar("_R")
_SAMPLE_ROWS = 1000
_MAX_FOOTER = 12  # rows
_SUBTOTAL = "sub-?total|grand total|zwischensumme|gesamtergebnis"
_TOTAL = re.compile(
    rf"({_SUBTOTAL}|total[es]?|sum(me|a)?|gesamt(summe)?|insgesamt|average|mean|mittelwert|median)"
    r"\W*(\(.*\))?",
    re.IGNORECASE,
)


class Piece(NamedTuple):
    """Rows of data."""

    columns: list[Cells]
    #: the number of each row among those that were read
    rows: NDArray[np.int64]
    #: how many rows were totals, notes or repeated headers
    others: int


def open_table(
    path: str, wanted: Collection[str], config: DataConfig, code_page: str | None = None
) -> Table:
    """Open a table whose header has the `wanted` names."""
    stated = path == config.train and config.format in TABLES
    name = config.format if stated else detect_format(path)
    if name not in TABLES:
        raise DataError(f"{path} has the format {name!r}; expected a table with named columns")
    if name == "xlsx":
        return Workbook(path, wanted, config.sheet)
    return (
        Parquet(path) if name == "parquet" else Delimited(path, wanted, config.encoding, code_page)
    )


def in_threads(work: Callable[[_T], _R], items: Iterable[_T]) -> Iterator[_R]:
    """Yield the results in order; unlike `Executor.map`, it holds few items at a time."""
    # The other ranks of the node are waiting, so their cores are free.
    threads = min(16, len(os.sched_getaffinity(0)))
    pending: deque[Future[_R]] = deque()
    with ThreadPoolExecutor(threads) as pool:
        for item in items:
            pending.append(pool.submit(work, item))
            if len(pending) > threads:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()


def map_pieces(
    table: Table, plain: Collection[int], work: Callable[[Piece], _R], *, ahead: bool = True
) -> Iterator[tuple[int, _R]]:
    """Yield for each piece the number of its first row, and what `work` makes of it."""

    def read(pair: tuple[Any, Any]) -> tuple[int, _R]:
        columns = table.cells(pair[0], plain)
        return len(columns[0]), work(_data_rows(table, columns, last=pair[1] is None))

    first, pairs = 0, pairwise(chain(table.pieces(), [None]))
    try:
        for count, result in in_threads(read, pairs) if ahead else map(read, pairs):
            yield first, result
            first += count
    except RowError as error:
        row, cause = error.args
        raise DataError(f"{table.where(first + int(row))}: {cause}") from None


def sample(table: Table) -> list[Cells]:
    """Return the columns of some early rows."""
    for _, piece in map_pieces(table, (), lambda piece: piece, ahead=False):
        if count := len(piece.rows):
            rows = np.sort(rng.philox(0, "split").permutation(count)[:_SAMPLE_ROWS])
            return [cells.take(rows) for cells in piece.columns]
    raise DataError(f"{table.where(-1)}: there are no rows below the header")


def _data_rows(table: Table, columns: list[Cells], *, last: bool) -> Piece:
    """Drop empty rows, subtotals, repeated headers and a footer."""
    if table.only_data:
        return Piece(columns, np.arange(len(columns[0])), 0)
    keep = np.zeros(len(columns[0]), bool)
    for cells in columns:
        keep |= np.asarray(pc.not_equal(as_text(cells), "") if is_text(cells) else cells.is_valid())
        if keep.all():
            break
    filled = int(keep.sum())
    if is_text(columns[0]):
        text = pc.utf8_ltrim(as_text(columns[0]), "\ufeff")
        keep &= ~matches(text, f"(?i)^({_SUBTOTAL})")
        if is_text(columns[-1]):
            ends = pc.equal(text, table.header[0]), pc.equal(as_text(columns[-1]), table.header[-1])
            keep &= ~(np.asarray(pc.and_(*ends)) & bool(table.header[0] or table.header[-1]))
    for row in np.flatnonzero(keep)[:0:-1][:_MAX_FOOTER] if last else ():
        if not _is_footer(table, columns, row):
            break
        keep[row] = False
    if not keep.all():
        columns = [cells.filter(keep) for cells in columns]
    return Piece(columns, np.flatnonzero(keep), filled - int(keep.sum()))


def _is_footer(table: Table, columns: list[Cells], row: int) -> bool:
    """Return whether a row begins with a word for totals, or is a remark in one cell."""
    texts = ((cells, as_text(cells[row : row + 1])[0].as_py()) for cells in columns)
    (cells, text), *others = islice((pair for pair in texts if pair[1]), 2)
    if category_key(text) in table.categories:
        return False
    remark = not others and len(columns) > 1 and re.search(r"[^\W\d]{3}\W+\w", text)
    # "Average" is also a category, but then other rows have it too.
    return bool(remark or _TOTAL.fullmatch(text)) and pc.equal(as_text(cells), text).true_count == 1
