"""The data of a run: the samples that readers return, their checks, and the set for its model."""

import math
import zlib
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import DataError
from paropt_hpc.train.data.rows import Rows, SparseMatrix, SparseRows
from paropt_hpc.train.models import Batch, Source
from paropt_hpc.train.ragged import Ragged

Samples = tuple[Any, NDArray[Any]]  # features, indexed like an array, and labels


def flat(source: str | Path, x: Any) -> Any:
    """Return samples of any shape, or a sparse matrix of SciPy, as one row each."""
    if hasattr(x, "tocsr"):
        return SparseMatrix.from_scipy(x)
    x = x.to_numpy() if hasattr(x, "to_numpy") else x
    if x.ndim < 2:
        raise DataError(f"{source}: samples must have at least 2 axes, got shape {x.shape}")
    return x.reshape(x.shape[0], math.prod(x.shape[1:]))


def check_numbers(source: str | Path, x: Any, dtype: str) -> None:
    """Raise DataError, with the row in `source`, unless all features are finite as `dtype`."""
    if isinstance(x, Ragged):
        return
    if x.dtype.kind not in "biuf":
        raise DataError(f"{source}: samples must be numbers, got dtype {x.dtype}")
    if x.dtype.kind == "f" and (row := _first_not_finite(x, dtype)) is not None:
        raise DataError(
            f"{source}: row {row} (counted from 0) has a feature that is NaN or infinite as "
            f"{dtype}; replace it or remove the row"
        )


def _first_not_finite(x: Any, dtype: str) -> int | None:
    if isinstance(x, SparseMatrix):
        bad = np.flatnonzero(~np.isfinite(x.values))
        return int(np.searchsorted(x.ends, bad[0], "right")) if bad.size else None
    step = max(1, 2**20 // max(1, math.prod(x.shape[1:])))
    for first in range(0, len(x), step):
        with np.errstate(over="ignore"):
            finite = np.isfinite(np.asarray(x[first : first + step], dtype))
        if not finite.all():
            return first + int(np.nonzero(~finite)[0][0])
    return None


class Dataset(NamedTuple):
    """Training and test data of a run."""

    train: Source
    test: Source
    #: 0 if unknown; 1 for regression
    classes: int
    #: as in the files; a `Batch` holds indices into this array
    labels: NDArray[Any] | None = None
    #: (shift, factor): each feature x has become ``(x - shift) * factor``
    scale: tuple[Any, Any] | None = None
    #: (mean, deviation) for regression: each target y has become ``(y - mean) / deviation``
    target: tuple[float, float] | None = None
    #: how to read new samples like these, as JSON: the columns of a table, LIBSVM's first index
    schema: dict[str, Any] | None = None
    #: a line on what was understood; below it, one for each thing that was not taken literally
    description: str = ""

    @property
    def regression(self) -> bool:
        """Whether the labels are quantities rather than classes."""
        return self.target is not None

    @property
    def sparse(self) -> bool:
        """Whether a model gains by `with_sparse_batches`."""
        x = getattr(self.train, "x", None)
        return isinstance(x, Rows) and x.sparse

    def with_sparse_batches(self) -> "Dataset":
        """Return the same data; if it is `sparse`, batches hold a ``scipy.sparse.csr_array``."""
        if not self.sparse:
            return self
        parts: Any = self.train, self.test
        train, test = (Batch(SparseRows(part.x), part.y) for part in parts)
        return self._replace(train=train, test=test)

    @property
    def features(self) -> int:
        """Number of features of a sample."""
        return math.prod(self.train.shape[1:])

    @property
    def ragged(self) -> Ragged | None:
        """The training samples if their lengths vary, else None."""
        x = getattr(self.train, "x", None)
        return x if isinstance(x, Ragged) else None

    def facts(self) -> dict[str, Any]:
        """Return figures that identify a data set: sizes, labels, the scale of some samples; local.

        The scale has three digits, because rounding differs between processors.
        """
        facts: dict[str, Any] = {"classes": self.classes}
        for name, part in zip(("training", "test"), self.with_sparse_batches()[:2], strict=True):
            some = part.take(np.arange(min(64, part.shape[0])))
            values = some.x.data if hasattr(some.x, "nnz") else some.x
            labels = np.ascontiguousarray(getattr(part, "y", some.y))
            square = np.square(values, dtype=np.float64).sum() / max(1, math.prod(some.shape))
            facts[f"{name} samples"] = [int(length) for length in part.shape]
            facts[f"{name} labels (checksum)"] = zlib.crc32(labels.data)
            facts[f"{name} features (mean square)"] = f"{square:.3g}"
        return facts
