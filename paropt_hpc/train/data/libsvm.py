"""LIBSVM text, parsed by scikit-learn; ranks can share the work."""

import codecs
import io
import re
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.from_mpi4py import AnyCommunicator, as_communicator
from paropt_hpc.errors import DataError
from paropt_hpc.runs.memory_check import check_memory
from paropt_hpc.train.data.files import is_packed, opened, require
from paropt_hpc.train.data.rows import SparseMatrix

_Parsed = tuple[SparseMatrix, NDArray[np.float64]]


@whole_numbers
def read_libsvm(
    path: str | Path, features: int | None = None, part: tuple[int, int] = (0, 1)
) -> tuple[SparseMatrix, NDArray[np.float64]]:
    """Return the samples of a LIBSVM text file, or of one part of it; local.

    Parameters
    ----------
    path : path
        Plain, gzip, bzip2 or xz. Decompress large files first: they can only be read from the
        start, so every reader of a part decompresses all of it.
    features : int, optional
        Number of columns; by default the largest index (of this part).
    part : (int, int)
        (number, parts): read the lines that begin in this one of `parts` equal shares of the
        bytes. With ``(comm.rank, comm.size)`` each rank reads its own. Indices count from 1,
        unless the whole file is read and has an index 0.

    Returns
    -------
    x : SparseMatrix
    y : ndarray, shape (rows,), float64

    Raises
    ------
    DataError
        Naming the file and the line that is wrong.

    Examples
    --------
    >>> x, y = read_libsvm("a9a", part=(comm.rank, comm.size))  # doctest: +SKIP
    """
    if not 0 <= part[0] < part[1]:
        raise DataError(f"part must be (number, parts) with 0 <= number < parts, got {part}")
    x, y = parse(path, part)
    return counted_from(first_index(x) if part[1] == 1 else 1, path, x, features), y


@whole_numbers
def read_libsvm_together(
    comm: AnyCommunicator, path: str | Path, features: int | None = None
) -> tuple[SparseMatrix, NDArray[np.float64]]:
    """Return the samples of a LIBSVM file on all ranks, each of which parses a part; collective.

    Every rank gets all samples, as a sampler that shuffles them needs. It needs memory for all of
    them and for its own part. Every rank parses all of a gzipped file.

    Parameters
    ----------
    comm : Communicator
    path, features
        As in `read_libsvm`; the same file on all ranks.

    Raises
    ------
    DataError
        On every rank, when any finds an error.
    """
    comm = as_communicator(comm)
    x, y = parse_together(comm, path)
    with comm.raise_on_all_ranks():
        return counted_from(first_index(x), path, x, features), y


def parse(path: str | Path, part: tuple[int, int] = (0, 1), *, labelled: bool = True) -> _Parsed:
    """Return a part of a file with its indices as written; unless `labelled`, labels may lack."""
    number, parts = part
    with opened(path) as file:
        size = file.seek(0, io.SEEK_END)
        # An entry takes 8 bytes, and at most about 25 as text.
        check_memory(size / 3 / parts, str(path), "use fewer rows")
        bounds = size * number // parts, size * (number + 1) // parts
        x, y = _parse(path, _Lines(file, *bounds, labelled))
        bad = ~np.isfinite(y) & labelled
        bad[np.searchsorted(x.ends, np.flatnonzero(~np.isfinite(x.values)), "right")] = True
        if bad.any():
            lines = _Lines(file, *bounds, labelled)
            samples = (line for line in lines if line.partition(b"#")[0].strip())
            next(islice(samples, int(bad.argmax()), None))
            raise DataError(
                f"{path}, line {lines.number()}: a number is NaN or infinite; replace or remove it"
            )
    return x, y


def parse_together(comm: Communicator, path: str | Path) -> _Parsed:
    """Return what `parse` does for a whole file, of which each rank parses a part; collective."""
    with comm.raise_on_all_ranks():
        packed = is_packed(path)
    part = (0, 1) if comm.gather_scalars(packed).any() else (comm.rank, comm.size)
    with comm.raise_on_all_ranks():
        x, y = parse(path, part)
    return (x, y) if part == (0, 1) else _gathered(comm, x, y)


def first_index(x: SparseMatrix) -> int:
    """Return 0 if a parsed file counts from 0, as scikit-learn writes it, else 1."""
    return int(x.columns.min(initial=1))


def counted_from(
    first: int, path: str | Path, x: SparseMatrix, features: int | None
) -> SparseMatrix:
    """Return a parsed file with the index `first` as column 0; changes `x`."""
    if first_index(x) < first:
        raise DataError(
            f"{path} has an index 0, but indices count from 1 here; write it with zero_based=False"
        )
    width = max(0, x.shape[1] - first)
    if features is not None and width > features:
        raise DataError(
            f"{path}: index {x.shape[1] - 1} is above data.features = {features}; "
            "raise data.features"
        )
    x.columns = x.columns - first
    return x.widened(features or width)


def _gathered(comm: Communicator, x: SparseMatrix, y: NDArray[np.float64]) -> _Parsed:
    """Return the samples of all ranks, in the order of the ranks."""
    gathered = comm.gather_vectors([len(y), x.values.size, x.shape[1]]).astype(np.int64)
    (rows, entries), features = np.cumsum(gathered[:, :2], axis=0).T, int(gathered[:, 2].max())
    with comm.raise_on_all_ranks():
        nbytes = 8 * entries[-1] + 16 * rows[-1]
        check_memory(nbytes, "the LIBSVM file", "start fewer ranks per node", comm.node_size)
    x.ends += entries[comm.rank] - x.values.size

    def whole(own: NDArray[Any], ends: NDArray[np.int64]) -> NDArray[Any]:
        array = np.empty(int(ends[-1]), own.dtype)
        array[ends[comm.rank] - own.size : ends[comm.rank]] = own
        for root, part in enumerate(np.split(array, ends[:-1])):
            comm.broadcast(part, root)
        return array

    columns, values = whole(x.columns, entries), whole(x.values, entries)
    return SparseMatrix(whole(x.ends, rows), columns, values, features), whole(y, rows)


class _Lines(io.BufferedIOBase):
    """The lines of a file that begin in a range of its bytes, as a file object.

    scikit-learn can read a part too, but reads lines twice if comments are at its end.
    """

    def __init__(self, file: BinaryIO, begin: int, end: int, labelled: bool) -> None:
        self._file, self._end, self._labelled = file, end, labelled
        file.seek(max(0, begin - 1))
        if begin > 0:  # the line that begins before it belongs to the part before
            file.readline()
        self._next = file.tell()
        self.last = b""

    def readline(self, size: int | None = -1) -> bytes:
        """Return the next line, or nothing after the last one."""
        self.last = self._file.readline() if self._next < self._end else b""
        self._next += len(self.last)
        line = self.last.removeprefix(codecs.BOM_UTF8)
        return b"0 " + line if not self._labelled and re.match(rb"\s*\d+:", line) else line

    def number(self) -> int:
        """Return the number of the last line in the whole file, from 1."""
        self._file.seek(0)
        position = number = 0
        while position < self._next:
            position += len(self._file.readline())
            number += 1
        return number


def _parse(path: str | Path, lines: _Lines) -> _Parsed:
    datasets = require("sklearn.datasets", "scikit-learn", "LIBSVM text")
    try:
        x, y = datasets.load_svmlight_file(lines, dtype=np.float32, zero_based=True)
    except (ValueError, OverflowError) as error:
        if re.search(rb"[\0-\x08]|\r[^\r\n]", lines.last):
            raise DataError(
                f"{path}, line {lines.number()}: this is not LIBSVM text; check data.format, or "
                "save it as UTF-8 with the line ends of Unix or Windows"
            ) from None
        text = lines.last[:60].decode("ascii", "replace").strip()
        raise DataError(
            f"{path}, line {lines.number()}: {error}; expected a label and index:value pairs with "
            f"ascending indices, got {text!r}"
        ) from None
    columns = x.indices.astype(np.int32, copy=False)
    features = int(columns.max(initial=-1)) + 1
    return SparseMatrix(x.indptr[1:].astype(np.int64, copy=False), columns, x.data, features), y
