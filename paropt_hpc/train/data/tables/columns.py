"""Reads the cells of one column as numbers, dates or categories."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import pyarrow.compute as pc
from numpy.typing import NDArray

from paropt_hpc.errors import DataError
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.tables.cells import (
    AMBIGUOUS,
    NO_NUMBER,
    NO_TEXT,
    Cells,
    as_floats,
    as_text,
    as_words,
    common_unit,
    date_orders,
    decimal_mark,
    first_match,
    is_text,
    matches,
    parse_dates,
    parse_numbers,
    without,
)
from paropt_hpc.train.data.tables.pieces import map_pieces
from paropt_hpc.train.data.tables.table import RowError, Table

__all__ = ["ColumnReader", "Converted", "make_readers"]

MAX_WORDS = 100_000  # a column with more different texts is no category


class Converted(NamedTuple):
    """The cells of a column in one piece."""

    #: NaN if empty; for categories, indices into `words`
    values: NDArray[Any]
    #: the different categories as a list, or the `Cells` that could not be read
    words: Any = None
    #: of the first cell that could not be read
    row: int = 0


@dataclass
class ColumnReader:
    """How one column of one file is read, and what has been found in it."""

    name: str
    index: int
    kind: str = "number"  # or "date", "category"
    form: str | None = None  # the decimal mark, or the order of day and month; None if in doubt
    plain: bool = False  # whether the parser of the file can read the numbers
    stated: bool = False  # whether the user has set the kind
    trained: bool = False  # whether a training has set it
    origin: float = 0.0  # is subtracted, to keep the digits of large and close numbers in float32
    unit: str = ""  # may follow each number
    missing: Sequence[str] = ()
    codes: dict[str, int] = field(default_factory=dict)  # of categories, by first appearance
    unread: list[str] = field(default_factory=list)  # the first cells that are not of the kind
    unread_count: int = 0
    unread_row: int = 0

    def text(self, cells: Cells) -> Cells:
        """Return cells as text, with null for those that mean nothing."""
        text = without(as_text(cells), self._nothing())
        if self.unit and self.kind == "number":
            return pc.replace_substring_regex(text, rf"(\d)\pZ*\Q{self.unit}\E$", r"\1")
        return text

    def use_unit(self, unit: str, cells: Cells) -> None:
        """Read numbers without a unit, which has hidden their decimal mark so far."""
        self.unit = unit
        if unit and self.kind == "number":
            self.form = decimal_mark(self.text(cells)) or self.form

    def _nothing(self) -> set[str]:
        words = NO_NUMBER if self.kind != "category" else [""] if self.stated else NO_TEXT
        return {*words, *map(str.lower, self.missing)}

    def guess(self, cells: Cells) -> None:
        """Choose the kind that most of these cells have."""
        if not is_text(cells) or not len(text := self.text(cells).drop_null()):
            return
        numbers = np.isfinite(parse_numbers(text, self.form or "."))
        if numbers.mean() < 0.5 and len(text.unique()) > 5 and (unit := common_unit(text)):
            self.use_unit(unit, cells)
        elif numbers.mean() < 0.5 or matches(text, r"^0\d{2,}$").any():  # 007 is a code
            orders = date_orders(text)
            self.kind = "date" if orders else "category"
            self.form = orders[0] if len(orders) == 1 else None

    def date_order(self, table: Table) -> str | None:
        """Read on until a date tells day from month; in a sorted table the first ones may not."""
        pieces = map_pieces(table, (), lambda piece: piece.columns[self.index].unique())
        found = (date_orders(self.text(cells)) for _, cells in pieces)
        return next((orders[0] for orders in found if len(orders) == 1), None)

    def convert(self, cells: Cells, rows: NDArray[np.int64]) -> Converted:
        """Convert the cells of a piece, which has them in `rows`. Thread-safe."""
        if self.kind == "category":
            coded = cells.dictionary_encode(null_encoding="encode")
            # For the few words of most columns, Python is faster than further calls of pyarrow.
            words, nothing = [*map(str.strip, as_words(coded.dictionary))], self._nothing()
            known = [None if word.lower() in nothing else word for word in words]
            return Converted(np.asarray(coded.indices), known)
        if self.kind == "number" and not is_text(cells):
            return Converted(self._finished(as_floats(cells)))
        text = self.text(cells)
        if self.kind == "date":
            values = parse_dates(text, self.form or "%d-%m")
        else:
            values = parse_numbers(text, self._mark(text, rows))
        unread = np.isnan(values) & np.asarray(text.is_valid())
        if not unread.any():
            return Converted(self._finished(values))
        return Converted(self._finished(values), text.filter(unread), int(rows[unread.argmax()]))

    def _mark(self, text: Cells, rows: NDArray[np.int64]) -> str:
        mark = self.form or decimal_mark(text)
        if mark is None and (at := first_match(text, AMBIGUOUS)) is not None:
            raise RowError(
                rows[at],
                f"{text[at].as_py()!r} in column {self.name!r} may have decimals or thousands; "
                "name the decimal mark with --decimal or data.decimal",
            )
        return mark or "."

    def _finished(self, values: NDArray[Any]) -> NDArray[Any]:
        for word in self.missing:
            with suppress(ValueError):
                values = np.where(values == float(word.replace(",", ".")), np.nan, values)
        return values.astype(np.float64) - self.origin if self.origin else values

    def coded(self, part: Converted) -> NDArray[np.float64]:
        """Return the categories of a piece by their codes in the whole file."""
        if self.overflows:
            return np.full(len(part.values), np.nan)
        codes, words = self.codes, part.words
        known = [np.nan if word is None else codes.setdefault(word, len(codes)) for word in words]
        return np.array(known, np.float64)[part.values]

    @property
    def overflows(self) -> bool:
        """Whether there are so many different texts that later ones have not been kept."""
        return len(self.codes) > MAX_WORDS and not (self.stated or self.trained)

    def note_unread(self, part: Converted, first: int) -> None:
        """Remember the cells of a piece that could not be read; `first` is its first row."""
        if not self.unread:
            self.unread_row = first + part.row
        self.unread += part.words[: 1000 - len(self.unread)].to_pylist()
        self.unread_count += len(part.words)

    def fault(self, table: Table, remedy: str) -> DataError:
        """Return the error about the first cell that could not be read."""
        return DataError(
            f"{table.where(self.unread_row)}: column {self.name!r} has {self.unread[0][:40]!r} "
            f"where a {self.kind} is expected; {remedy}"
        )


def make_readers(table: Table, sample: list[Cells], config: DataConfig) -> list[ColumnReader]:
    """Return a reader of numbers for each column, and settle the decimal mark of the table.

    A column whose cells leave the mark open follows the other columns.
    """
    readers = [
        ColumnReader(name, i, missing=config.missing or ()) for i, name in enumerate(table.names)
    ]
    texts = {i: readers[i].text(c).drop_null() for i, c in enumerate(sample) if is_text(c)}
    marks = {i: config.decimal or decimal_mark(text) for i, text in texts.items()}
    if seen := {*marks.values()} - {None}:
        table.decimal = seen.pop() if len(seen) == 1 else None
    elif table.separator != "," and any(matches(t, r"\d,\d{3}").any() for t in texts.values()):
        table.decimal = None if table.decimal == "." else table.decimal
    for reader in readers:
        reader.form = marks.get(reader.index) or table.decimal
        if reader.index in texts and reader.form and reader.form == table.decimal:
            reader.plain = not matches(texts[reader.index], rf"[^-+\deE{reader.form}]").any()
    return readers
