"""From the matrix of a table to the features of a batch.

It does not import pyarrow, which only the rank that reads the file needs.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True)
class Column:
    """A column that a model uses; it is stored with the model."""

    name: str
    kind: str  # "number", "date" or "category"
    form: str | None = None  # the order of day and month
    stated: bool = False  # whether the user has set the kind
    origin: float = 0.0  # the matrix holds (number - origin) * scale, so float32 keeps its digits
    fill: float = 0.0  # stands in for an empty cell
    shift: float = 0.0
    factor: float = 1.0
    gaps: bool = False  # whether a feature marks its empty cells
    categories: Sequence[str] = ()
    unit: str = ""  # may follow each number
    scale: float = 1.0
    sign: str = ""  # the currency or % of its cells, or their time zone
    low: float = 0.0  # the range of its numbers as they are written; of dates, in days since 1970
    high: float = 0.0
    exact: bool = False  # whether letter case always tells categories apart
    # Models before format 3 know neither sign nor range. They read 5 % as 0.05, `Na` as empty, and
    # whole seconds only.
    is_early: bool = False

    @property
    def usual(self) -> tuple[float, ...]:
        """Lowest, mean and highest value of the training; empty if there are none."""
        if self.is_early or self.kind == "category":
            return ()
        return self.low, self.fill / self.scale + self.origin, self.high


class Features:
    """Some rows of a table, indexed like an array.

    A row has the scaled numbers and dates, then a 0 or 1 for each column with gaps, then one for
    each category. Only batches are that wide: the matrix has one number per cell.

    `columns` are those in use, by their place in the matrix. For each place with categories,
    `lookups` has the index in `Column.categories` of each code, or -1.
    """

    def __init__(
        self,
        matrix: NDArray[Any],
        rows: NDArray[Any],
        columns: Mapping[int, Column],
        lookups: Mapping[int, NDArray[Any]],
    ) -> None:
        self._matrix, self.dtype = matrix, matrix.dtype
        self._rows = rows.astype(np.min_scalar_type(len(matrix)))
        numbers = {place: c for place, c in columns.items() if c.kind != "category"}
        self._numbers = np.array([*numbers], np.intp)
        self._gaps = np.array([place for place, c in columns.items() if c.gaps], np.intp)
        scales = [(column.fill, column.shift, column.factor) for column in numbers.values()]
        self._scales = np.array(scales, self.dtype).reshape(-1, 3).T.copy()
        # One table takes the codes of all columns to features; each part begins with "empty".
        width, parts = len(numbers) + len(self._gaps), []
        for place, lookup in lookups.items():
            parts.append(np.concatenate([[-1], np.where(lookup < 0, -1, lookup + width)]))
            width += len(columns[place].categories)
        self._coded = np.array([*lookups], np.intp)
        self._starts = np.cumsum([1, *map(len, parts)])[:-1]
        self._features = np.concatenate(parts or [np.empty(0, np.intp)])
        self.shape = (len(rows), width)

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, index: Any) -> NDArray[Any]:
        """Return features, shape (rows, features); new."""
        cells = self._matrix.take(self._rows[index], axis=0)
        numbers, (fill, shift, factor) = cells.take(self._numbers, axis=1), self._scales
        np.copyto(numbers, fill, where=np.isnan(numbers))
        numbers -= shift
        numbers *= factor
        if (count := len(self._numbers)) == self.shape[1]:
            return numbers
        out = np.zeros((len(cells), self.shape[1]), self.dtype)
        out[:, :count] = numbers
        out[:, count : count + len(self._gaps)] = np.isnan(cells[:, self._gaps])
        features = self._features[np.fmax(cells[:, self._coded], -1).astype(np.intp) + self._starts]
        out[np.nonzero(features >= 0)[0], features[features >= 0]] = 1
        return out
