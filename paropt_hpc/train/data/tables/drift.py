"""Finds what new rows have that the training had not: gaps, categories, and numbers far outside."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.train.data.labels import listed
from paropt_hpc.train.data.tables.categories import count_words
from paropt_hpc.train.data.tables.cells import visible
from paropt_hpc.train.data.tables.columns import ColumnReader
from paropt_hpc.train.data.tables.features import Column
from paropt_hpc.train.data.tables.report import (
    about_signs,
    counted,
    read_as,
    shown,
    some_of,
    with_counts,
)

_BLOCK = 1 << 20  # cells that are compared at once


class DriftCounter:
    """Counts such cells in the matrices that `readers` make for `columns`."""

    def __init__(self, columns: Sequence[Column], readers: Sequence[ColumnReader]) -> None:
        self._columns, self._readers = columns, readers
        self._low, self._high, self._zero = np.array([*map(_bounds, columns)]).T
        self._gaps, self._far = np.zeros((2, len(columns)), np.intp)
        self._examples = np.zeros(len(columns))
        self._words = {place: Counter[int]() for place, c in enumerate(columns) if c.categories}

    def add(self, matrix: NDArray[Any]) -> None:
        """Look at further rows."""
        for rows in np.array_split(matrix, 1 + matrix.size // _BLOCK):
            far = ((rows < self._low) | (rows > self._high)) & (rows != self._zero)
            for place in np.flatnonzero(far.any(axis=0) & (self._far == 0)).tolist():
                self._examples[place] = rows[far[:, place].argmax(), place]
            self._far += far.sum(axis=0)
            self._gaps += np.isnan(rows).sum(axis=0)
        for place, counts in self._words.items():
            counts.update(dict(enumerate(count_words((), matrix[:, place]))))

    def remarks(self, lookups: Mapping[int, NDArray[Any]]) -> Iterator[str]:
        """Yield a sentence for each finding; `lookups` are as in `Features`."""
        gaps = zip(self._columns, self._gaps.tolist(), strict=True)
        if new := [f"{column.name} ({n:,})" for column, n in gaps if n and not column.gaps]:
            yield f"empty cells in {listed(new)} count as the mean, or no category"
        yield from some_of(text for reader in self._readers for text in about_signs(reader))
        yield from some_of(map(self._about_range, np.flatnonzero(self._far).tolist()))
        yield from some_of(text for pair in lookups.items() for text in self._about_words(*pair))

    def _about_range(self, place: int) -> str:
        column = self._columns[place]
        value = self._examples[place] / column.scale + column.origin
        example = shown(
            column, value if column.origin or column.kind == "date" else float(f"{value:.6g}")
        )
        return (
            f"column {column.name!r} has {counted(self._far[place], 'value')} far outside the "
            f"training's {shown(column, column.low)} to {shown(column, column.high)}, such as "
            f"{example}; check its unit, and do not trust these predictions"
        )

    def _about_words(self, place: int, lookup: NDArray[Any]) -> Iterator[str]:
        column, counts = self._columns[place], self._words[place]
        unknown, similar = {}, {}
        for word, code in self._readers[place].codes.items():
            if lookup[code] < 0:
                unknown[word] = counts[code]
            elif (name := column.categories[lookup[code]]) != visible(word):
                similar[word, name] = counts[code]
        if unknown:
            yield (
                f"column {column.name!r} has values that the model does not know, and ignores: "
                f"{with_counts(unknown)}"
            )
        if similar:
            yield (
                f"column {column.name!r}: read {read_as(similar)}; "
                "a model that is trained with data.categorical tells letter case apart"
            )


def _bounds(column: Column) -> tuple[float, float, float]:
    """Return beyond what a value is far outside, and one value that is not, as in the matrix.

    That is further from the range than the range is wide. A positive quantity has little room
    below, so there a tenth of the lowest value is far too, as kilograms in a column of grams.
    """
    if not column.usual:
        return -np.inf, np.inf, np.nan
    low, high = column.low, column.high
    width = high - low or 1e-6 * abs(high)
    lowest, highest, zero = low - width, high + width, np.nan
    if column.kind == "number" and lowest < 0 <= low:
        lowest, zero = min(low / 10, low - width / 100), 0.0
    origin, scale = column.origin, column.scale
    return (lowest - origin) * scale, (highest - origin) * scale, (zero - origin) * scale
