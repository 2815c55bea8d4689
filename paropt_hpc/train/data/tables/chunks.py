"""Opens a table of any format, and works through its rows of data on several threads."""

import os
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import chain, pairwise
from typing import Any, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.affinity import quota_cores, usable_cores
from paropt_hpc.errors import DataError
from paropt_hpc.kernels import rng
from paropt_hpc.runs.memory_check import check_memory
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.files import TABLES, detect_format
from paropt_hpc.train.data.tables.column_survey import rows_of
from paropt_hpc.train.data.tables.delimited import Delimited
from paropt_hpc.train.data.tables.non_data_rows import data_rows
from paropt_hpc.train.data.tables.parquet import Parquet
from paropt_hpc.train.data.tables.parsing import Cells
from paropt_hpc.train.data.tables.table import RowError, Table
from paropt_hpc.train.data.tables.workbook import Workbook

_T = TypeVar("_T")
_R = TypeVar("_R")
_SAMPLE_ROWS = 1000
_WIDE = 1000  # columns
_COLUMN_BYTES = 20_000  # of address space, however short it is; pyarrow aborts without them


class Piece(NamedTuple):
    """Rows of data."""

    columns: list[Cells]
    #: the number of each row among those that were read
    rows: NDArray[np.int64]
    #: how many rows were totals, notes or repeated headers, by their first text
    others: Counter[str]
    #: the columns with all rows that were read
    whole: list[Cells]


def open_table(
    path: str, wanted: Collection[str], config: DataConfig, setting: str = "data.encoding"
) -> Table:
    """Open a table whose header has the `wanted` names; `setting` names its encoding."""
    stated = path == config.train and config.format in TABLES
    name = config.format if stated else detect_format(path)
    if name not in TABLES:
        raise DataError(f"{path} has the format {name!r}; expected a table with named columns")
    units, delimited = not config.all_rows, Delimited
    if config.rules:
        from paropt_hpc._stored.tables import GuessingDelimited as delimited
    if name == "parquet":
        table: Table = Parquet(path)
    elif name == "xlsx":
        table = Workbook(path, wanted, config.sheet, units=units)
    else:
        table = delimited(path, wanted, config.encoding, setting, units=units)
    if (width := len(table.names)) > _WIDE:
        what = f"{path}, with {width:,} columns,"
        check_memory(_COLUMN_BYTES * width, what, "save the numbers as .npy or HDF5")
    table.all_rows = bool(config.all_rows)
    return table


def in_threads(work: Callable[[_T], _R], items: Iterable[_T]) -> Iterator[_R]:
    """Yield the results in order; unlike `Executor.map`, it holds few items at a time."""
    # The other ranks of the node are waiting, so their cores are free.
    threads = min(16, quota_cores(), len(cores := usable_cores()))
    pending: deque[Future[_R]] = deque()
    with ThreadPoolExecutor(threads, initializer=os.sched_setaffinity, initargs=(0, cores)) as pool:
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
        keep, others = data_rows(table, columns, last=pair[1] is None)
        kept = columns if keep.all() else rows_of(columns, np.flatnonzero(keep))
        return len(columns[0]), work(Piece(kept, np.flatnonzero(keep), others, columns))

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
            return piece.columns if count <= _SAMPLE_ROWS else rows_of(piece.columns, rows)
    raise DataError(f"{table.where(-1)}: there are no rows below the header")
