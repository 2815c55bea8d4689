"""Finds the rows of a table that are no samples: totals, notes and repeated headers."""

import re
from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow.compute as pc
from numpy.typing import NDArray

from paropt_hpc.train.data.tables import parsing
from paropt_hpc.train.data.tables.categories import is_frequent
from paropt_hpc.train.data.tables.column_survey import filled
from paropt_hpc.train.data.tables.table import Table

_MAX_FOOTER = 12  # rows
_MAX_SUMMED = 50  # columns in which sums are looked for
_SUBTOTAL = "sub-?total|grand total|zwischensumme|gesamtergebnis"
_TOTAL = re.compile(
    rf"({_SUBTOTAL}|total[es]?|sum(me|a)?|gesamt(summe)?|insgesamt|average|mean|mittelwert|median)"
    r"\W*(\(.*\))?",
    re.IGNORECASE,
)


def data_rows(
    table: Table, columns: list[parsing.Cells], *, last: bool
) -> tuple[NDArray[np.bool_], Counter[str]]:
    """Return which rows of a piece are data, and count the others by their first text.

    Empty rows are not counted. Only the `last` piece has a footer.
    """
    keep, others = np.ones(len(columns[0]), bool), Counter[str]()
    if table.only_data or table.all_rows:
        return keep, others
    blank = np.flatnonzero(parsing.is_blank(columns[0]) & parsing.is_blank(columns[-1]))
    keep[blank[filled(columns, blank) == 0]] = False
    if parsing.is_text(columns[0]):
        first = pc.utf8_ltrim(parsing.as_text(columns[0]), "\ufeff")
        for find in (_comments, _headers, _subtotals):
            rows = find(table, columns, first)
            rows = rows[keep[rows]]
            keep[rows] = False
            others.update(first.take(rows).to_pylist())
    for row in np.flatnonzero(keep)[:0:-1][:_MAX_FOOTER] if last else ():
        if not (text := _footer(table, columns, row)):
            break
        keep[row] = False
        others[text] += 1
    return keep, others


def _comments(table: Table, columns: list[parsing.Cells], first: parsing.Cells) -> NDArray[Any]:
    """Return the rows that have nothing but a cell that begins with ``#``."""
    rows = np.flatnonzero(np.asarray(pc.starts_with(first, "#")))
    if len(columns) == 1:  # where every row is like that
        return rows[parsing.matches(first.take(rows), r"^#+\s")]
    known = np.array([*map(_is_known, [table] * len(rows), first.take(rows).to_pylist())], bool)
    return rows[(filled(columns, rows) == 1) & ~known]


def _headers(table: Table, columns: list[parsing.Cells], first: parsing.Cells) -> NDArray[Any]:
    """Return the rows that repeat the header, as in files that were joined, and its units."""
    named = np.flatnonzero(np.asarray(pc.equal(first, table.header[0])))
    if not named.size or not any(table.header) or _is_known(table, table.header[0]):
        return named[:0]
    rows = _equal_to(table.header, columns, named)
    if table.header[0] and rows.size < named.size:  # the name is also a value
        return named[:0]
    below = rows[rows + 1 < len(first)] + 1
    return np.r_[rows, _equal_to(table.units, columns, below)] if table.units else rows


def _equal_to(
    texts: Sequence[str], columns: list[parsing.Cells], rows: NDArray[Any]
) -> NDArray[Any]:
    for text, cells in [*zip(texts, columns, strict=True)][-3:]:
        found = [parsing.spelling(word) for word in parsing.as_text(cells.take(rows)).to_pylist()]
        rows = rows[[text in (word, word[1:-1]) for word in found]] if found else rows
    return rows


def _subtotals(table: Table, columns: list[parsing.Cells], first: parsing.Cells) -> NDArray[Any]:
    """Return the rows that are called subtotals and either add up, or are rare and say no more."""
    rows = np.flatnonzero(parsing.matches(first, f"(?i)^({_SUBTOTAL})"))
    texts = first.take(rows).to_pylist()
    if not texts or any(_is_known(table, text) for text in {*texts}):
        return rows[:0]
    if table.is_early or any(_adds_up(cells, rows) for cells in columns[1:][-_MAX_SUMMED:]):
        return rows
    counts = Counter(texts)
    return rows[
        [bool(_TOTAL.fullmatch(t)) and not is_frequent(counts[t], len(first)) for t in texts]
    ]


def _adds_up(cells: parsing.Cells, rows: NDArray[Any]) -> bool:
    """Return whether most of `rows` hold the sum of the rows since the one before."""
    if parsing.is_text(cells):
        text = parsing.as_text(cells)
        values = parsing.parse_numbers(text, parsing.decimal_mark(text) or ".")
    else:
        values = parsing.as_floats(cells)
    values = np.nan_to_num(values.astype(np.float64), posinf=0, neginf=0)
    starts = np.r_[0, rows[:-1] + 1]
    sums = np.array([values[start:row].sum() for start, row in zip(starts, rows, strict=True)])
    tested = rows - starts > 1  # a grand total follows a subtotal
    right = values[rows][tested & (sums != 0) & np.isclose(values[rows], sums, 1e-3, 0)]
    # Small whole numbers, in a pattern that repeats, add up by chance.
    return bool(right.size > 0.6 * tested.sum() and np.unique(right).size >= min(3, right.size))


def _is_known(table: Table, text: str) -> bool:
    return parsing.category_key(text) in table.categories


def _footer(table: Table, columns: list[parsing.Cells], row: int) -> str:
    """Return the first text of a row if that is a word for totals, or a remark and all it has."""
    texts = enumerate(parsing.as_text(cells[row : row + 1])[0].as_py() for cells in columns)
    index, text = next((pair for pair in texts if pair[1]), (0, ""))
    rows = np.array([row])
    remark = len(columns) > 1 and re.search(r"[^\W\d]{3}\W+\w", text)
    if not (_TOTAL.fullmatch(text) or (remark and filled(columns, rows)[0] == 1)):
        return ""
    # "Average" is also a category, but then other rows have it too.
    if _is_known(table, text) or pc.equal(parsing.as_text(columns[index]), text).true_count > 1:
        return ""
    # A needless prediction harms less than a missing one, so there the word does not suffice.
    if table.numeric is None or index in table.numeric or filled(columns, rows)[0] < len(columns):
        return text
    return text if any(_adds_up(cells, rows) for cells in columns[-_MAX_SUMMED:]) else ""
