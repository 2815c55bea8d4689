"""Reads a table by the rules of earlier releases, for the runs that they have begun.

Their parameters fit only the features and classes that those rules gave.
"""

import re
from collections import Counter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._stored.text_encodings import GUESSED
from paropt_hpc.train.data.tables.categories import Categories, count_words
from paropt_hpc.train.data.tables.columns import FEW, ColumnReader
from paropt_hpc.train.data.tables.delimited import Delimited
from paropt_hpc.train.data.tables.parsing import (
    Cells,
    as_floats,
    category_key,
    is_text,
    matches,
    parse_numbers,
    spelling,
)
from paropt_hpc.train.data.tables.scan import Scan
from paropt_hpc.train.data.tables.selection import (
    CODE_NAMES,
    IDENTIFIER,
    MAX_CATEGORIES,
    Selection,
    counts_up,
    is_serial,
)

_AXIS = re.compile(
    r"(?i)([a-z]\d*$|time|day|week|month|year|hour|min|sec|step|age|cycle"
    r"|level|dose|size|temp|depth|jahr|monat|woche|alter)"
)


class GuessingDelimited(Delimited):
    """Takes the lines that are not UTF-8 for Windows-1252."""

    def _utf8(self, content: bytes, line: int = 1) -> bytes:
        return content if content.isascii() else content.decode(GUESSED).encode()


class DroppingSelection(Selection):
    """Leaves out the ambiguous columns."""

    has_earlier_rules = True

    def _numbers_the_rows(self, reader: ColumnReader, x: NDArray[Any], y: NDArray[Any]) -> bool:
        name = reader.name if self.is_early else reader.name.lstrip("#% ")
        return is_serial(reader, x) or (counts_up(reader, x) and not _AXIS.match(name))

    def _settle_order(self, reader: ColumnReader) -> None:
        if reader in getattr(self, "readers", ()):  # its first rows were empty
            reader.kind = "category"
            return
        reader.form = reader.date_order(self._table)
        if reader.form is None:
            self.left_out[reader.name] = "day or month first?"


class EarlySelection(DroppingSelection):
    """Decides by spelling and by the majority of cells."""

    is_early = True
    names_of_classes = re.compile(r"(?i)label|class|category|species|(\b|_)(type|id|code)$")

    def _are_codes(self, reader: ColumnReader, cells: Cells) -> bool:
        if reader.kind != "number":
            return False
        text = reader.text(cells).drop_null()
        if is_text(cells) and not reader.unit and matches(text, r"^0\d{2,}$").any():
            return True
        if reader is self.label:
            return bool(reader.unit or matches(text, r"^0\d$").any()) and len(cells.unique()) <= FEW
        return bool(CODE_NAMES.search(reader.name)) and not matches(text, r"[.,]\d*[1-9]$").any()

    def _keep_digits_of(self, cells: list[Cells]) -> None:
        for reader in self.readers:
            if reader.kind == "number" and self._config.scale in ("auto", "standard"):
                some = cells[reader.index]
                if is_text(some):
                    values = parse_numbers(reader.text(some), reader.form or ".")
                else:
                    values = as_floats(some).astype(np.float64)
                values = values[np.isfinite(values)]
                if values.size and 0 < np.ptp(values) < 1e-3 * abs(values[0]):
                    reader.origin = float(values[0])

    def _losing_digits(self, readers: list[ColumnReader], low: Any, high: Any) -> list[int]:
        return []

    def _revise(self, reader: ColumnReader, values: NDArray[Any], found: Scan) -> bool:
        return bool(reader.unread) and super()._revise(reader, values, found)

    def count(self, reader: ColumnReader, codes: NDArray[Any]) -> Counter[str]:
        """Count categories in any letter case, but for codes of two letters."""
        groups: dict[str, Counter[str]] = {}
        for word, count in sorted(zip(reader.codes, count_words(reader.codes, codes), strict=True)):
            if count:
                groups.setdefault(category_key(word), Counter())[spelling(word)] += count
        found = self.categories[reader.name] = Categories(Counter(), Counter(), [])
        for key, spellings in sorted(groups.items()):
            name, most = spellings.most_common(1)[0]
            if len(key) <= 2 and key not in ("no", "ok", "ja") and most < 0.8 * spellings.total():
                found.counts.update(spellings)
            else:
                found.counts[name] = spellings.total()
                found.merged.update({(w, name): n for w, n in spellings.items() if w != name})
        return found.counts

    def _categories(self, reader: ColumnReader, codes: NDArray[Any], rows: Any) -> list[str]:
        counts = Counter[str]() if reader.overflows else self.count(reader, codes[rows])
        unique = len(counts) == counts.total() or len(counts) > max(FEW, counts.total() / 2)
        if unique and not reader.stated:
            self.left_out[reader.name] = IDENTIFIER
            return []
        frequent = dict(counts.most_common(MAX_CATEGORIES))
        return [name for name in counts if name in frequent]
