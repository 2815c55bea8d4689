"""Samples that stay sparse in memory, or on disk; they are indexed like arrays."""

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers


def is_precise(factor: Any) -> bool:
    """Return whether samples are scaled in float64 before they are rounded: this factor says so."""
    return np.ndim(factor) > 0 and factor.dtype == np.float64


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

    @whole_numbers
    def __init__(
        self,
        ends: NDArray[np.int64],
        columns: NDArray[np.int32],
        values: NDArray[np.float32],
        features: int,
    ) -> None:
        self.ends, self.columns, self.values = ends, columns, values
        self.shape = (len(ends), features)

    @classmethod
    def from_scipy(cls, matrix: Any) -> "SparseMatrix":
        """Return a copy of any sparse matrix or array of SciPy."""
        x = matrix.tocsr().astype(np.float32)
        x.sum_duplicates()
        return cls(x.indptr[1:].astype(np.int64), x.indices.astype(np.int32), x.data, x.shape[1])

    @whole_numbers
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
        out = found[inverse].astype(np.float64 if is_precise(self.factor) else self.dtype)
        out -= np.asarray(self.shift, out.dtype)
        out *= np.asarray(self.factor, out.dtype)
        return out.astype(self.dtype, copy=False)

    @property
    def sparse(self) -> bool:
        """Whether the scaled rows are wide and mostly zero, so that sparse products are faster."""
        source = self.source
        if not isinstance(source, SparseMatrix) or np.any(self.shift):
            return False
        return source.shape[1] > 1000 and source.values.size < 0.05 * len(source) * source.shape[1]

    @whole_numbers
    def blocks(self, rows: int = 4096) -> Iterator[NDArray[Any]]:
        """Yield all rows, in blocks of at most `rows`, and of fewer if they are wide."""
        rows = max(1, min(rows, 2**23 // max(1, self.shape[1])))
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
