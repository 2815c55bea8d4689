"""The data of a run, ready for its model."""

import math
import zlib
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.train.data.rows import Rows, SparseRows
from paropt_hpc.train.models import Batch, Source
from paropt_hpc.train.ragged import Ragged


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
