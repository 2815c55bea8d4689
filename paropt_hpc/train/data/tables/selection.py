"""Decides which columns of a table a model uses, and as what."""

import functools
import re
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from paropt_hpc._util.table_layout import names_a_counter, names_an_axis
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.scaling import Moments, fits_float32, is_slip, origin_and_scale
from paropt_hpc.train.data.tables.categories import (
    Categories,
    count_categories,
    count_words,
    is_frequent,
)
from paropt_hpc.train.data.tables.chunks import in_threads, sample
from paropt_hpc.train.data.tables.column_batches import make_readers
from paropt_hpc.train.data.tables.columns import FEW, ColumnReader, are_measured
from paropt_hpc.train.data.tables.currency_and_percent import affixes
from paropt_hpc.train.data.tables.features import Column
from paropt_hpc.train.data.tables.parsing import (
    NO_TEXT,
    Cells,
    as_floats,
    common_unit,
    is_text,
    matches,
    parse_numbers,
    visible,
)
from paropt_hpc.train.data.tables.scan import Extent, Scan, numbers_of
from paropt_hpc.train.data.tables.table import RowError, Table

MAX_CATEGORIES = 1000  # of a column, by default; rarer ones count as unknown
IDENTIFIER, ROW_NUMBER = "identifier or free text", "row number"

# Names of columns whose whole numbers may be no quantities, and of those that may number the rows.
CODE_NAMES = re.compile(
    r"(?i:(^|[\W_])(id|zip|zip.?code|post(al)?.?code|plz)$|^id[\W_])|[a-z]I[dD]$"
)
_SERIAL = re.compile(
    r"(?i)^(column 1|unnamed: 0.*|__index_level_\d+__|#|index|idx|row.?(names|number)?|key)$"
    r"|(^|[\W_])(no|nr)\.?$"
)


def looks_like_codes(reader: ColumnReader, cells: Cells) -> bool:
    """Return whether numbers are whole, and have leading zeros or a name such as ``shop_id``."""
    if reader.kind != "number" or reader.unit:
        return False
    may_be_padded = is_text(cells) and not (reader.looks or reader.like)
    named = CODE_NAMES.search(reader.name)
    if not (named or (may_be_padded and matches(cells, r"^\s*0\d\d+\s*$").any())):
        return False
    text = is_text(cells)
    values = parse_numbers(reader.text(cells), reader.form or ".") if text else as_floats(cells)
    return not (values[np.isfinite(values)] % 1).any()


def is_quantity(reader: ColumnReader, codes: NDArray[Any], y: NDArray[Any]) -> bool:
    """Return whether what has been read as codes is better read as numbers.

    Values that recur often enough can be learnt one by one. Others are numbers if neighbours
    have similar labels, unless they only number the rows.
    """
    known = ~np.isnan(codes)
    if reader.overflows or not FEW < len(reader.codes) > known.sum() / 20:
        return False
    try:
        values = np.array([*map(float, reader.codes)])[codes[known].astype(np.intp)]
    except ValueError:
        return False
    different, places = np.unique(values, return_inverse=True)
    steps, named = np.diff(values), bool(CODE_NAMES.search(reader.name))
    in_order, unique = (steps >= 0).all() or (steps <= 0).all(), different.size == values.size
    consecutive = np.ptp(values) < (1.5 if named else 1) * values.size
    if (in_order and (named or unique)) or (unique and consecutive):
        return False
    labels = y[known] / (np.abs(y).max() or 1)
    means = np.bincount(places, labels) / np.bincount(places)
    means -= means.mean()
    # By chance, the correlation of neighbours is about 0, give or take 1 / sqrt(their number).
    if means[1:] @ means[:-1] > 3 * (means @ means) / np.sqrt(means.size):
        return True
    # Only leading zeros spoke for codes, and too few recur for categories.
    return not named and 0.5 < different.size / values.size < 0.95


def is_serial(reader: ColumnReader, values: NDArray[Any]) -> bool:
    """Return whether a column is called an index, and has another whole number in each row."""
    if not (_may_count(reader) and _SERIAL.search(reader.name)):
        return False
    values = values[:100_000]
    return not ((values % 1).any() or reader.origin % 1) and np.unique(values).size == values.size


def counts_up(reader: ColumnReader, values: NDArray[Any]) -> bool:
    """Return whether a column with another name is the first, and runs 1, 2, 3 or similar."""
    if not _may_count(reader) or _SERIAL.search(reader.name):
        return False
    first = reader.index == 0 and values.size >= FEW
    return bool(first and (np.diff(values[:100_000]) == 1).mean() > 0.9)


def _may_count(reader: ColumnReader) -> bool:
    return not reader.stated and reader.kind == "number" and reader.scale == 1


def is_sorted(y: NDArray[Any]) -> bool:
    """Return whether the rows are sorted or grouped by the label, which their number then tells."""
    steps = np.diff(y)
    up, down = np.count_nonzero(steps > 0), np.count_nonzero(steps < 0)
    return bool(min(up, down) <= 0.01 * (up + down) or up + down < np.unique(y).size <= y.size / 2)


class Selection:
    """The columns of a table: guessed from its first rows, then checked against all.

    `readers` are those of the columns that may become features. The dicts and sets are by name.
    """

    has_earlier_rules = False  # whether an earlier release has begun the run
    is_early = False  # as in `Column`
    #: of labels whose whole numbers are classes, however many there are
    names_of_classes = re.compile(
        r"(?i)(label|class|category|^species|^labels|(\b|_)(type|id|idx|code))$"
    )

    def __init__(self, table: Table, label: int, config: DataConfig) -> None:
        self._table, self._config, cells = table, config, sample(table)
        readers, stated = make_readers(table, cells, config), self._stated(label)
        self.label = readers[label]
        self.left_out: dict[str, str] = {}  # with the reason
        self.codes: set[str] = set()  # whole numbers that are read as categories
        self.mixed: dict[str, set[str]] = {}  # the words that make numbers categories
        self.categories: dict[str, Categories] = {}  # what `count` has found
        self.rare: dict[str, tuple[int, int]] = {}  # cells and values too rare for a category
        for reader, some in zip(readers, cells, strict=True):
            reader.is_early = self.is_early
            if stated.get(reader.index) == "ignore":
                self.left_out[reader.name] = "ignored"
                continue
            if reader.index in stated:
                reader.stated = True
                reader.kind = "number" if stated[reader.index] == "numeric" else "category"
                reader.use_unit(common_unit(reader.text(some).drop_null()), some)
            else:
                self._guess(reader, some)
            reader.learn_notation(some)
        notation = "" if self.is_early else self.label.unit or self.label.sign
        self.affixes = affixes(cells[label], notation)
        for reader in readers if table.units else ():
            if reader.kind == "number" and not (reader.unit or reader.sign):
                reader.unit = table.unit(reader.index)
        self.readers = [r for r in readers if r is not self.label and r.name not in self.left_out]
        self._keep_digits_of(cells)

    def _stated(self, label: int) -> dict[int, str]:
        """Return the key of the settings that names a column, for those that one does."""
        stated = {label: "numeric"} if self._config.task == "regression" else {}
        for key in ("ignore", "categorical", "numeric"):
            for name in getattr(self._config, key) or ():
                index = self._table.index(name, f"for data.{key}")
                if stated.setdefault(index, key) != key or (index, key) == (label, "ignore"):
                    raise ConfigError(
                        f"column {name!r} has another role; remove it from data.{key}"
                    )
        return stated

    def _guess(self, reader: ColumnReader, cells: Cells) -> None:
        reader.guess(cells)
        are_codes = self._are_codes(reader, cells)
        if reader is self.label:
            if are_codes or reader.kind != "number":
                reader.kind = "category"
            return
        if are_codes:
            reader.kind = "category"
            self.codes.add(reader.name)
        elif reader.kind == "category" and len(cells) >= 1000 and len(cells.unique()) == len(cells):
            self.left_out[reader.name] = IDENTIFIER
        if reader.kind == "date" and reader.form is None:
            self._settle_order(reader)

    def _settle_order(self, reader: ColumnReader) -> None:
        """Find the order of day and month in the further rows, or else in the settings."""
        stated = {None: None, True: "%d-%m", False: "%m-%d"}[self._config.day_first]
        reader.form = reader.date_order(self._table) or stated
        if reader.form is None:
            raise DataError(
                f"{self._table.path}: the dates in column {reader.name!r} may begin with the day "
                "or the month; set data.day_first to true or false, or list it in data.ignore"
            )

    def _numbers_the_rows(self, reader: ColumnReader, x: NDArray[Any], y: NDArray[Any]) -> bool:
        """Return whether a column only numbers the rows; raise DataError if that is in doubt."""
        if not counts_up(reader, x):
            return is_serial(reader, x)
        name = reader.name.lstrip("#% ")  # a header as a comment
        if names_a_counter(name):
            return True
        if is_sorted(y) and not (names_an_axis(name) or reader.unit or reader.sign):
            raise DataError(
                f"{self._table.path}: column {reader.name!r} counts up by 1, and the rows are "
                "sorted by the label; list it in data.numeric if it is a quantity, or in "
                "data.ignore if it numbers the rows, which would give the label away"
            )
        return False

    def _are_codes(self, reader: ColumnReader, cells: Cells) -> bool:
        """Return whether numbers seem to name things."""
        if reader is not self.label:
            return looks_like_codes(reader, cells)
        # Classes such as 01 or "6 months" are predicted as the user writes them.
        text, different = reader.text(cells), len(cells.unique())
        if different <= FEW:
            return bool(reader.unit or matches(text, r"^0\d+$").any())
        return bool(5 * different <= len(cells) and matches(text, r"^0\d{2,}$").any())

    def _keep_digits_of(self, cells: list[Cells]) -> None:
        """Choose origin and scale by the first rows, so that one pass usually suffices."""
        readers = [reader for reader in self.readers if reader.kind != "category"]
        with suppress(RowError):  # the pass over all rows names its line
            values, _ = numbers_of(self._table, readers, cells, np.arange(len(cells[0])))
            values[np.isinf(values)] = np.nan
            low, high, _ = Extent.of(values)
            for place in self._losing_digits(readers, low, high):
                # A slip such as 1e99 must not set the scale; the pass refuses it.
                sizes = np.abs(values[place][~np.isnan(values[place])])
                slips = is_slip(sizes, np.quantile(sizes[sizes > 0], 0.9, method="lower"))
                ends = (0, sizes[~slips].max()) if slips.any() else (low[place], high[place])
                self._keep_digits(readers[place], *ends)

    def _losing_digits(
        self, readers: list[ColumnReader], low: NDArray[Any], high: NDArray[Any]
    ) -> list[int]:
        """Return the places of the readers whose numbers float32 would not tell apart."""
        if self._config.scale == "none":
            return []
        origins, scales = np.array([(r.origin, r.scale) for r in readers]).reshape(-1, 2).T
        fits = fits_float32(low, high, origins, scales, shift=self._config.scale != "max")
        return [
            place for place in np.flatnonzero(~fits).tolist() if readers[place].kind != "category"
        ]

    def _keep_digits(self, reader: ColumnReader, low: float, high: float) -> None:
        reader.origin, reader.scale = origin_and_scale(low, high, shift=self._config.scale != "max")

    def revise(self, found: Scan) -> bool:
        """Change what the whole table contradicts; return whether to read it again.

        Raise DataError if a column of numbers or dates has some other cells.
        """
        pairs = [(self.label, found.y), *zip(self.readers, found.x.T, strict=True)]
        changed = [self._revise(reader, values, found) for reader, values in pairs]
        low, high, _ = found.extent
        losing = self._losing_digits(self.readers, low, high)
        for place in losing:
            self._keep_digits(self.readers[place], low[place], high[place])
        if not (losing or any(changed)):
            return False
        for reader, _ in pairs:
            reader.forget()
        return True

    def _revise(self, reader: ColumnReader, values: NDArray[Any], found: Scan) -> bool:
        if reader.unread:
            self._revise_kind(reader, values[~np.isnan(values)])
            return True
        in_doubt = reader.name in self.codes and not self.label.unread
        if in_doubt and is_quantity(reader, values, found.y):
            self.codes.remove(reader.name)
            reader.kind = "number"
            return True
        words = _unlisted(reader)
        if not words.keys() - {""} or reader.stated:
            return False
        if reader.kind == "category":
            return self._keep_frequent(reader, words, values, len(values) + found.unlabelled)
        if reader is not self.label or np.unique(values).size > FEW:
            return False
        # Beside the classes 1 and 2, "none" is a third.
        others = {w: n for w, n in words.items() if w.lower() not in NO_TEXT and w[0] != "#"}
        if not any(is_frequent(n, len(values) + found.unlabelled) for n in others.values()):
            return False
        reader.kind, self.mixed[reader.name] = "category", {*others}
        return True

    def _keep_frequent(
        self, reader: ColumnReader, words: Counter[str], codes: NDArray[Any], rows: int
    ) -> bool:
        """Make categories of the frequent `words` that look empty; return whether there are any."""
        if reader is not self.label and not words[""] and words == reader.tally.empty:
            # A feature marks the gaps, so one word for them loses nothing.
            del words[max(words, key=words.__getitem__)]
        rival = float(np.median(count_words(reader.codes, codes) or [0]))
        kept = {word for word, count in words.items() if word and is_frequent(count, rows, rival)}
        reader.kept |= kept
        return bool(kept)

    def _revise_kind(self, reader: ColumnReader, values: NDArray[Any]) -> None:
        numbers = values / np.float64(reader.scale) + reader.origin
        if reader.stated or not _is_mixed(reader, numbers):
            remedy = "correct it, or list it in data.missing or the column in data.categorical"
            raise reader.fault(self._table, remedy + " or data.ignore" * (reader is not self.label))
        was_empty = reader.kind == "number" and not values.size and reader is not self.label
        reader.looks, reader.like, reader.origin, reader.scale = "", None, 0.0, 1.0
        if was_empty:
            reader.guess(pa.array(reader.unread))
            if reader.kind == "date" and reader.form is None:
                self._settle_order(reader)
            reader.learn_notation(pa.array(reader.unread))
        if not (was_empty and reader.kind == "date" and reader.form):
            reader.kind = "category"
        if values.size:
            self.mixed[reader.name] = {*map(visible, reader.unread)}

    def count(self, reader: ColumnReader, codes: NDArray[Any]) -> Counter[str]:
        """Return the number of cells in each category of a column."""
        any_case = bool(self._config.any_case)
        found = count_categories(reader.codes, codes, exact=reader.stated, any_case=any_case)
        self.categories[reader.name] = found
        return found.counts

    def column(self, reader: ColumnReader, **fields: Any) -> Column:
        """Return what a model remembers of how a column is read, with further `fields`."""
        return Column(
            reader.name,
            reader.kind,
            reader.form if reader.kind == "date" else None,
            reader.stated,
            origin=reader.origin,
            scale=reader.scale,
            unit=reader.unit,
            sign=reader.sign,
            exact=reader.stated and not (self._config.any_case or self.is_early),
            is_early=self.is_early,
            **fields,
        )

    def columns(self, found: Scan, rows: NDArray[Any]) -> dict[int, Column]:
        """Return the columns to use, by place in the matrix, scaled by the training `rows`."""
        x, columns = found.x, {}
        parts = np.array_split(rows, min(len(rows), 1 + x.size // 2**18))
        each = in_threads(lambda part: Moments.of(x.take(part, axis=0)), parts)
        moments = functools.reduce(Moments.merged, each)
        figures = (moments.known, moments.mean, moments.deviation, *found.extent[:2])
        for place, one in enumerate(zip(*(array.tolist() for array in figures), strict=True)):
            reader, (known, mean, deviation, low, high) = self.readers[place], one
            gaps = known < len(rows)
            if not deviation and not (known and gaps):
                if known or self._table.header[reader.index]:
                    self.left_out[reader.name] = "constant" if known else "no values"
            elif reader.kind == "category":
                if categories := self._categories(reader, x[:, place], rows):
                    columns[place] = self.column(reader, gaps=gaps, categories=categories)
            elif len(self.readers) > 1 and self._numbers_the_rows(reader, x[:, place], found.y):
                self.left_out[reader.name] = ROW_NUMBER
            else:
                scaling = {"fill": mean, "shift": mean, "factor": 1 / (deviation or 1)}
                columns[place] = self.column(reader, gaps=gaps, low=low, high=high, **scaling)
        return _rescaled(columns, self._config.scale, x, parts)

    def _categories(
        self, reader: ColumnReader, codes: NDArray[Any], rows: NDArray[Any]
    ) -> list[str]:
        """Return the categories that the training `rows` have; spellings follow all rows."""
        counts = Counter[str]()
        if not reader.overflows:
            counts = Counter(dict.fromkeys(self.count(reader, codes), 0))
            joins = dict(self.categories[reader.name].merged.keys())
            in_training = count_words(reader.codes, codes[rows])
            for word, count in zip(reader.codes, in_training, strict=True):
                counts[joins.get(name := visible(word), name)] += count
            counts = +counts
        most, total = self._config.max_categories or MAX_CATEGORIES, counts.total()
        if (len(counts) == total or len(counts) > max(FEW, total / 2)) and not reader.stated:
            most = sum(is_frequent(count, len(rows)) for count in counts.values())
        if not most:
            self.left_out[reader.name] = IDENTIFIER
            return []
        frequent = dict(counts.most_common(most))
        if len(counts) > most:
            self.rare[reader.name] = total - sum(frequent.values()), len(counts) - most
        return [name for name in counts if name in frequent]


def _unlisted(reader: ColumnReader) -> Counter[str]:
    """Count the empty cells by their text, but for those that ``data.missing`` means.

    It means any letter case, unless the column also has the word just as it is listed.
    """
    found = reader.tally.empty
    loose = {word.lower() for word in reader.missing if word not in found}
    return Counter(
        {w: n for w, n in found.items() if w not in reader.missing and w.lower() not in loose}
    )


def _is_mixed(reader: ColumnReader, numbers: NDArray[Any]) -> bool:
    """Return whether words belong to a column, as in "1, 2, 3+", rather than being slips."""
    words = pa.array(reader.unread)
    if any(np.isfinite(parse_numbers(words, mark)).all() for mark in ".,"):
        return False
    different, count = len(words.unique()), reader.unread_count
    if np.unique(numbers).size <= FEW and (reader.is_early or not are_measured(numbers, different)):
        return count >= min(3 * different, numbers.size)
    return different > 5 and count > 0.1 * numbers.size and not (numbers % 1).any()


def _rescaled(
    columns: dict[int, Column], how: str, x: NDArray[Any], parts: list[NDArray[Any]]
) -> dict[int, Column]:
    """Return standardised columns with the scaling that ``data.scale`` asks for."""
    if how in ("auto", "standard"):
        return columns
    places, largest = [place for place, c in columns.items() if c.kind != "category"], 0.0
    scales = np.array([columns[place].scale for place in places])
    for part in parts if how == "max" else ():
        largest = float(np.nanmax(np.abs(x[part][:, places]) / scales, initial=largest))
    return {
        place: replace(c, shift=0.0, factor=1 / (largest or 1) / c.scale)
        for place, c in columns.items()
    }
