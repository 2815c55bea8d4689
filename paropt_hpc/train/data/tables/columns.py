"""Reads the cells of one column as numbers, dates or categories."""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
import pyarrow.compute as pc
from numpy.typing import NDArray

from paropt_hpc._util.decimal_numbers import AMBIGUOUS
from paropt_hpc.errors import DataError
from paropt_hpc.train.data.tables import parsing
from paropt_hpc.train.data.tables.chunks import map_pieces
from paropt_hpc.train.data.tables.currency_and_percent import SignError, converted, usual_sign
from paropt_hpc.train.data.tables.table import RowError, Table

MAX_WORDS = 100_000  # a column with more different texts is no category
FEW = 20  # different values


@dataclass
class Tally:
    """Counts the cells of a column that were not taken as they are written."""

    #: that mean nothing, by their text
    empty: Counter[str] = field(default_factory=Counter)
    #: with another sign than the column, by that sign and the factor that converts them
    signs: Counter[tuple[str, float]] = field(default_factory=Counter)
    #: dates whose year has two digits
    short_years: int = 0
    #: numbers that are negative without a leading minus
    negated: int = 0
    #: all cells by their text, where one number has several spellings
    spellings: Counter[str] = field(default_factory=Counter)

    def add(self, other: "Tally") -> None:
        """Count the cells of a further piece."""
        self.empty.update(other.empty)
        self.signs.update(other.signs)
        self.short_years += other.short_years
        self.negated += other.negated
        self.spellings.update(other.spellings)


class Converted(NamedTuple):
    """The cells of a column in one piece."""

    #: NaN if empty; for categories, indices into `words`
    values: NDArray[Any]
    #: the different categories as a list, or the `Cells` that could not be read
    words: Any = None
    #: of the first cell that could not be read
    row: int = 0
    tally: Tally | None = None


@dataclass
class ColumnReader:
    """How one column of one file is read, and what has been found in it."""

    name: str
    index: int
    kind: str = "number"  # or "date", "category"
    form: str | None = None  # the decimal mark, or the order of day and month; None if in doubt
    looks: str = ""  # "numbers" or "words" if the first rows leave no doubt of the kind
    like: "ColumnReader | None" = None  # what has been guessed for many columns with its notation
    plain: bool = False  # whether the parser of the file can read the numbers
    respelt: bool = False  # as in `Survey`
    stated: bool = False  # whether the user has set the kind
    trained: bool = False  # whether a training has set it
    is_early: bool = False  # as in `Column`
    origin: float = 0.0  # as in `Column`
    scale: float = 1.0
    unit: str = ""  # may follow each number
    sign: str = ""  # the currency or % of numbers, or the time zone of dates
    usual: tuple[float, ...] = ()  # lowest, mean and highest value, as far as they are known
    missing: Sequence[str] = ()  # texts that the user has called empty
    kept: frozenset[str] = frozenset()  # texts that look empty, and are categories
    codes: dict[str, int] = field(default_factory=dict)  # of categories, by first appearance
    tally: Tally = field(default_factory=Tally)
    unread: list[str] = field(default_factory=list)  # the first cells that are not of the kind
    unread_count: int = 0
    unread_row: int = 0

    def forget(self) -> None:
        """Prepare for reading the file again."""
        self.codes, self.tally, self.unread, self.unread_count = {}, Tally(), [], 0

    def text(self, cells: parsing.Cells) -> parsing.Cells:
        """Return numbers or dates as text, with null for the cells that mean nothing."""
        text = parsing.without(
            parsing.as_text(cells), {*parsing.NO_NUMBER, *map(str.lower, self.missing)}
        )
        if self.unit and self.kind == "number":
            return pc.replace_substring_regex(text, rf"(\d)\pZ*\Q{self.unit}\E$", r"\1")
        return text

    def use_unit(self, unit: str, cells: parsing.Cells) -> None:
        """Read numbers without a unit, which has hidden their decimal mark so far."""
        self.unit = unit
        if unit and self.like and self.like.unit == unit:
            self.form = self.like.form
        elif unit and self.kind == "number" and self.looks != "numbers":
            self.form = parsing.decimal_mark(self.text(cells)) or self.form

    def guess(self, cells: parsing.Cells) -> None:
        """Choose the kind that these cells have."""
        if self.looks == "words":
            self.kind = "category"
        if self.like:
            self.kind, self.form, self.unit = self.like.kind, self.like.form, self.like.unit
        if self.looks or self.like or not parsing.is_text(cells):
            return
        if not len(text := self.text(cells).drop_null()):
            words = {*map(str.lower, parsing.as_text(cells).unique().to_pylist())}
            meaningful = words - {*parsing.NO_TEXT, *map(str.lower, self.missing)}
            if len(words) > 1 and meaningful and not self.is_early:
                self.kind = "category"  # such as "none" and "unknown"
            return
        values = parsing.parse_numbers(text, self.form or ".")
        # 3D1 is a name: Fortran writes 3.0D+01.
        numbers = np.isfinite(values) & ~parsing.matches(
            text, r"\dd" if self.is_early else r"^\d+[dD]\d+$"
        )
        if numbers.mean() >= 0.5:
            return
        if len(text.unique()) > 5 and (unit := parsing.common_unit(text)):
            self.use_unit(unit, cells)
        elif orders := parsing.date_orders(text):
            self.kind, self.form = "date", orders[0] if len(orders) == 1 else None
        elif self.is_early or not are_measured(
            values[numbers], len(text.filter(~numbers).unique())
        ):
            self.kind = "category"

    def learn_notation(self, cells: parsing.Cells) -> None:
        """Take the sign of numbers, or century and time zone of dates, from these cells."""
        if self.looks or self.is_early or not parsing.is_text(cells) or self.kind == "category":
            return
        if self.like and self.like.kind == self.kind:
            self.sign = self.like.sign
            return
        text = self.text(cells)
        if self.kind == "date":
            days, self.sign = parsing.parse_dates(text, self.form or "%d-%m"), parsing.zone_of(text)
            known = ~np.isnan(days)
            if known.any():
                self.usual = (
                    parsing.middle_of_dates(
                        days[known], parsing.matches(text, parsing.SHORT_YEAR)[known]
                    ),
                ) * 3
            return
        values, signs = parsing.parse_amounts(text, self.form or ".")
        if (known := np.isfinite(values)).any() and signs is not None:
            self.sign = usual_sign(signs[known])
            known &= signs == self.sign
            if known.any():
                self.usual = values[known].min(), values[known].mean(), values[known].max()

    def date_order(self, table: Table) -> str | None:
        """Read on until a date tells day from month; in a sorted table the first ones may not."""
        pieces = map_pieces(table, (), lambda piece: piece.columns[self.index].unique())
        found = (parsing.date_orders(self.text(cells)) for _, cells in pieces)
        return next((orders[0] for orders in found if len(orders) == 1), None)

    def convert(self, cells: parsing.Cells, rows: NDArray[np.int64]) -> Converted:
        """Convert the cells of a piece, which has them in `rows`. Thread-safe."""
        if self.kind == "category":
            return self._categories(cells)
        if self.kind == "number" and not parsing.is_text(cells):
            return self._numbers(parsing.as_floats(cells), None, cells, rows)
        text = self.text(cells)
        if self.kind == "date":
            part = self._dates(text)
            unread = np.isnan(part.values)
        else:
            values, signs = parsing.parse_amounts(text, self._mark(text, rows))
            part, unread = self._numbers(values, signs, text, rows), np.isnan(values)
            if count := int(parsing.negated(text, part.values).sum()):
                part = part._replace(tally=replace(part.tally or Tally(), negated=count))
        if text.null_count:
            found = parsing.as_text(cells.filter(text.is_null())).value_counts().to_pylist()
            part = part._replace(tally=(tally := part.tally or Tally()))
            tally.empty.update({one["values"]: one["counts"] for one in found})
            unread &= np.asarray(text.is_valid())
        if not unread.any():
            return part
        return part._replace(words=text.filter(unread), row=int(rows[unread.argmax()]))

    def with_spellings(self, part: Converted, cells: parsing.Cells) -> Converted:
        """Return the converted `cells` with a count of how each is written."""
        found = self.text(cells).drop_null().value_counts().to_pylist()
        spellings = Counter({one["values"]: one["counts"] for one in found})
        return part._replace(tally=replace(part.tally or Tally(), spellings=spellings))

    def _categories(self, cells: parsing.Cells) -> Converted:
        coded = cells.dictionary_encode(null_encoding="encode")
        # For the few words of most columns, Python is faster than further calls of pyarrow.
        words, indices = (
            [*map(str.strip, parsing.as_words(coded.dictionary))],
            np.asarray(coded.indices),
        )
        known = [None if self._means_nothing(word) else word for word in words]
        if None not in known:
            return Converted(indices, known)
        tally = Tally()
        for word, kept, count in zip(words, known, np.bincount(indices).tolist(), strict=True):
            if kept is None:
                tally.empty[word] += count
        return Converted(indices, known, tally=tally)

    def _means_nothing(self, word: str) -> bool:
        if word in self.kept:
            return False
        if not word or (self.missing and word.lower() in map(str.lower, self.missing)):
            return True
        return not self.stated and (
            word.lower() in parsing.NO_TEXT if self.is_early else parsing.looks_empty(word)
        )

    def _dates(self, text: parsing.Cells) -> Converted:
        days = parsing.parse_dates(
            text, self.form or "%d-%m", self.sign, fractions=not self.is_early
        )
        if not self.usual or not (short := parsing.matches(text, parsing.SHORT_YEAR)).any():
            return Converted(days)
        days = parsing.in_century(days, short, (self.usual[0] + self.usual[-1]) / 2)
        return Converted(days, tally=Tally(short_years=int(short.sum())))

    def _numbers(
        self,
        values: NDArray[Any],
        signs: NDArray[Any] | None,
        cells: parsing.Cells,
        rows: NDArray[Any],
    ) -> Converted:
        if self.is_early and signs is not None:
            values, signs = np.where(signs == "%", values / 100, values), None
        values = self.without_missing(values)
        if signs is None and self.sign != "%":
            return Converted(values)
        try:
            values, counts = converted(values, signs, self.sign, self.usual)
        except SignError as error:
            at, cause = error.args
            cell = parsing.as_words(cells[at : at + 1])[0]
            raise RowError(rows[at], f"{cell!r} in column {self.name!r} {cause}") from None
        return Converted(values, tally=Tally(signs=counts))

    def _mark(self, text: parsing.Cells, rows: NDArray[np.int64]) -> str:
        mark = self.form or parsing.decimal_mark(text)
        if mark is None and (at := parsing.first_match(text, AMBIGUOUS)) is not None:
            raise RowError(
                rows[at],
                f"{text[at].as_py()!r} in column {self.name!r} may have decimals or thousands; "
                "name the decimal mark with --decimal or data.decimal",
            )
        return mark or "."

    def without_missing(self, values: NDArray[Any]) -> NDArray[Any]:
        """Return numbers with NaN for those that the user has called empty."""
        for word in self.missing:
            with suppress(ValueError):
                values = np.where(values == float(word.replace(",", ".")), np.nan, values)
        return values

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
        more = f" ({self.unread_count:,} such cells)" if self.unread_count > 1 else ""
        return DataError(
            f"{table.where(self.unread_row)}: column {self.name!r} has {self.unread[0][:40]!r} "
            f"where a {self.kind} is expected{more}; {remedy}"
        )


def are_measured(numbers: NDArray[Any], words: int) -> bool:
    """Return whether numbers are too varied for categories, beside so many different words.

    How many cells the words fill does not matter: most of a column may read ``<6``.
    """
    different = np.unique(numbers).size
    scattered = 2 * different > max(10, numbers.size) and bool((numbers % 1).any())
    return different > words and (different > FEW or scattered)
