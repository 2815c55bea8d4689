"""Readers for sparse data, data larger than memory, and one rank's part of a file.

Their results are indexed like arrays and return dense rows. Only batches are dense: the data set
stays sparse in memory, or on disk.
"""

import gzip
import io
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DataError

__all__ = ["Rows", "SparseMatrix", "open_hdf5", "open_npy", "read_libsvm", "read_libsvm_together"]


class SparseMatrix:
    """A sparse matrix in compressed rows (CSR); indexing returns dense rows.

    Parameters
    ----------
    ends : ndarray, shape (rows,), int64
        Where the entries of each row end.
    columns : ndarray, shape (entries,), int32
        Ascending in a row.
    values : ndarray, shape (entries,), float32
    features : int
        Number of columns.
    """

    dtype = np.dtype(np.float32)

    def __init__(
        self,
        ends: NDArray[np.int64],
        columns: NDArray[np.int32],
        values: NDArray[np.float32],
        features: int,
    ) -> None:
        self.ends, self.columns, self.values = ends, columns, values
        self.shape = (len(ends), features)

    def widened(self, features: int) -> "SparseMatrix":
        """Return the same matrix with more columns; nothing is copied."""
        return SparseMatrix(self.ends, self.columns, self.values, features)

    @property
    def nbytes(self) -> int:
        """Bytes of the arrays."""
        return self.ends.nbytes + self.columns.nbytes + self.values.nbytes

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, rows: Any) -> NDArray[np.float32]:
        """Return dense rows, shape (rows, features), float32; new."""
        counts, places = self.entries(rows)
        dense = np.zeros((len(counts), self.shape[1]), np.float32)
        dense[np.repeat(np.arange(len(counts)), counts), self.columns[places]] = self.values[places]
        return dense

    def entries(self, rows: Any) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return how many entries each of some rows has, and their places in `values`."""
        rows = np.arange(*rows.indices(len(self))) if isinstance(rows, slice) else np.asarray(rows)
        rows = np.flatnonzero(rows) if rows.dtype == bool else rows.astype(np.int64, copy=False)
        ends = self.ends[rows]
        rows = np.where(rows < 0, rows + len(self), rows)
        counts = ends - np.where(rows > 0, self.ends[rows - 1], 0)
        # Entry j of the selection is entry j - (entries selected before its row) of its row.
        return counts, np.arange(counts.sum()) + np.repeat(ends - np.cumsum(counts), counts)


class Rows:
    """Some rows of a source, each scaled when it is read.

    Parameters
    ----------
    source : object
        Indexed by ascending row numbers, with a shape: `SparseMatrix`, a memory map, a data set of
        HDF5.
    rows : ndarray of int, optional
        Which rows; by default all.
    dtype : dtype
        Of the rows that indexing returns.
    """

    def __init__(
        self, source: Any, rows: NDArray[np.int64] | None = None, dtype: Any = "float32"
    ) -> None:
        self.source = source
        self.rows = np.arange(len(source)) if rows is None else rows
        self.dtype = np.dtype(dtype)
        self.shape = (len(self.rows), int(np.prod(source.shape[1:])))
        self.shift: Any = 0
        self.factor: Any = 1

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: Any) -> NDArray[Any]:
        """Return ``(rows - shift) * factor``, shape (rows, features); new."""
        wanted = self.rows[index]
        # Files are read front to back, and each row once.
        ascending, inverse = np.unique(wanted, return_inverse=True)
        if not len(ascending):  # HDF5 refuses an empty selection
            return np.empty((0, self.shape[1]), self.dtype)
        found = np.asarray(self.source[ascending]).reshape(len(ascending), -1)
        out = found[inverse].astype(self.dtype)
        out -= np.asarray(self.shift, self.dtype)
        out *= np.asarray(self.factor, self.dtype)
        return out

    @property
    def sparse(self) -> bool:
        """Whether the scaled rows are wide and mostly zero, so that sparse products are faster."""
        source = self.source
        if not isinstance(source, SparseMatrix) or np.any(self.shift):
            return False
        return source.shape[1] > 1000 and source.values.size < 0.05 * len(source) * source.shape[1]

    def blocks(self, rows: int = 4096) -> Iterator[NDArray[Any]]:
        """Yield all rows, in blocks of at most `rows`."""
        for first in range(0, len(self), rows):
            yield self[first : first + rows]


class SparseRows:
    """`Rows` that are `Rows.sparse`; indexing returns a ``scipy.sparse.csr_array``."""

    def __init__(self, dense: Rows) -> None:
        self._dense = dense
        self.shape, self.dtype = dense.shape, dense.dtype

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, index: Any) -> Any:
        from scipy.sparse import csr_array

        source, factor = self._dense.source, np.asarray(self._dense.factor, self.dtype)
        counts, places = source.entries(self._dense.rows[index])
        columns = source.columns[places]
        values = source.values[places] * np.broadcast_to(factor, self.shape[1])[columns]
        offsets = np.concatenate([[0], np.cumsum(counts)])
        return csr_array((values, columns, offsets), shape=(len(counts), self.shape[1]))


def read_libsvm(
    path: str | Path, features: int | None = None, part: tuple[int, int] = (0, 1)
) -> tuple[SparseMatrix, NDArray[np.float64]]:
    """Return the samples of a LIBSVM text file, or of one part of it; local.

    Parameters
    ----------
    path : path
        Plain or gzipped. Decompress large files first: gzip can only be read from the start, so
        every reader of a part decompresses all of it.
    features : int, optional
        Number of columns; by default the largest index (of this part).
    part : (int, int)
        (number, parts): read the lines that begin in this one of `parts` equal shares of the
        bytes. With ``(comm.rank, comm.size)`` each rank reads its own.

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
    path, (number, parts) = Path(path), part
    if not 0 <= number < parts:
        raise DataError(f"part must be (number, parts) with 0 <= number < parts, got {part}")
    try:
        with _open(path) as file:
            size = _unpacked_size(file)
            lines = _Lines(file, size * number // parts, size * (number + 1) // parts)
            x, y = _parse(path, lines)
    except (OSError, EOFError, zlib.error) as error:
        if isinstance(error, FileNotFoundError | IsADirectoryError):
            raise DataError(f"there is no file {path} (looked from {Path.cwd()})") from None
        raise DataError(f"{path} is truncated or damaged: {error}; fetch it again") from None
    largest = x.shape[1]
    if features is not None and largest > features:
        raise DataError(
            f"{path}: index {largest} is above data.features = {features}; raise data.features"
        )
    return x.widened(features or largest), y


def read_libsvm_together(
    comm: Communicator, path: str | Path, features: int | None = None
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
    with comm.raise_on_all_ranks():
        packed = Path(path).is_file() and _is_packed(Path(path))
    part = (0, 1) if comm.gather_scalars(packed).any() else (comm.rank, comm.size)
    with comm.raise_on_all_ranks():
        x, y = read_libsvm(path, features, part)
    return (x, y) if part == (0, 1) else _gathered(comm, x, y)


def _gathered(
    comm: Communicator, x: SparseMatrix, y: NDArray[np.float64]
) -> tuple[SparseMatrix, NDArray[np.float64]]:
    """Return the samples of all ranks, in the order of the ranks."""
    gathered = comm.gather_vectors([len(y), x.values.size, x.shape[1]]).astype(np.int64)
    (rows, entries), features = np.cumsum(gathered[:, :2], axis=0).T, int(gathered[:, 2].max())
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

    def __init__(self, file: BinaryIO, begin: int, end: int) -> None:
        self._file, self._end = file, end
        file.seek(max(0, begin - 1))
        if begin > 0:  # the line that begins before it belongs to the part before
            file.readline()
        self._next = file.tell()
        self.last = b""

    def readline(self, size: int | None = -1) -> bytes:
        """Return the next line, or nothing after the last one."""
        self.last = self._file.readline() if self._next < self._end else b""
        self._next += len(self.last)
        return self.last

    def number(self) -> int:
        """Return the number of the last line in the whole file, from 1."""
        self._file.seek(0)
        position = number = 0
        while position < self._next:
            position += len(self._file.readline())
            number += 1
        return number


def _parse(path: Path, lines: _Lines) -> tuple[SparseMatrix, NDArray[np.float64]]:
    try:
        from sklearn.datasets import load_svmlight_file
    except ImportError:
        raise DataError(
            "LIBSVM text needs scikit-learn, which is not installed; pip install 'paropt-hpc[data]'"
        ) from None
    try:
        x, y = load_svmlight_file(lines, dtype=np.float32, zero_based=False)
    except (ValueError, OverflowError) as error:
        text = lines.last[:60].decode("ascii", "replace").strip()
        raise DataError(
            f"{path}, line {lines.number()}: {error}; expected a label and index:value pairs with "
            f"ascending indices from 1, got {text!r}"
        ) from None
    columns = x.indices.astype(np.int32, copy=False)
    features = int(columns.max(initial=-1)) + 1
    return SparseMatrix(x.indptr[1:].astype(np.int64, copy=False), columns, x.data, features), y


def _open(path: Path) -> BinaryIO:
    """Open a file, decompressed if it is gzip."""
    return gzip.open(path, "rb") if _is_packed(path) else path.open("rb")  # type: ignore[return-value]


def _is_packed(path: Path) -> bool:
    with path.open("rb") as raw:
        return raw.read(2) == b"\x1f\x8b"


def _unpacked_size(file: BinaryIO) -> int:
    if not isinstance(file, gzip.GzipFile):
        return file.seek(0, io.SEEK_END)
    while file.read(1 << 22):
        pass
    return file.tell()


def open_npy(path: str | Path) -> NDArray[Any]:
    """Map the array of an .npy file into memory, which reads rows when they are used; local."""
    try:
        return np.load(path, mmap_mode="r", allow_pickle=False)
    except FileNotFoundError:
        raise DataError(f"there is no file {path} (looked from {Path.cwd()})") from None
    except (OSError, EOFError, ValueError) as error:
        raise DataError(f"{path} is not a complete .npy file: {error}") from None


def open_hdf5(path: str | Path) -> tuple[Any, NDArray[Any]]:
    """Open the data sets ``x`` (samples, ...) and ``y`` (samples,) of an HDF5 file; local.

    Returns
    -------
    x : h5py.Dataset
        Stays on the disk; rows are read when they are used.
    y : ndarray, shape (samples,)
    """
    try:
        import h5py
    except ImportError:
        raise DataError(
            "HDF5 needs h5py, which is not installed; pip install 'paropt-hpc[hdf5]'"
        ) from None
    if not Path(path).is_file():
        raise DataError(f"there is no file {path} (looked from {Path.cwd()})")
    try:
        file = h5py.File(path, "r")
    except OSError as error:
        raise DataError(f"{path} is not a complete HDF5 file: {error}") from None
    missing = {"x", "y"} - set(file)
    if missing:
        raise DataError(
            f"{path} has no data set {min(missing)!r}; it needs x (samples, ...) and y (samples,), "
            f"and has {', '.join(file) or 'none'}"
        )
    return file["x"], file["y"][:]
