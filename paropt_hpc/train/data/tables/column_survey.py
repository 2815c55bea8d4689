"""Works on many columns at once, laid end to end: a call for each would dominate a wide table."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from paropt_hpc._util.decimal_numbers import AMBIGUOUS
from paropt_hpc.train.data.tables import parsing

_SURVEYED = 1 << 18  # cells
_MIN_ROWS = 16
_FEW_VERSIONS = 50


class Survey(NamedTuple):
    """What some rows show about each of some columns of text; arrays of bool, one per column."""

    #: by decimal mark: whether all cells are bare numbers with that mark, or empty
    plain: dict[str, NDArray[np.bool_]]
    #: whether a number has a mark that cannot separate thousands
    decisive: NDArray[np.bool_]
    #: whether a cell has a comma before three digits
    grouped: NDArray[np.bool_]
    #: whether a number has leading zeros
    padded: NDArray[np.bool_]
    #: whether few or recurring values include one in two spellings, as 1.1 and 1.10
    respelt: NDArray[np.bool_]
    #: whether there are words, and nothing that may be a number or a date
    words: NDArray[np.bool_]
    #: the texts that stand for nothing in the columns of bare numbers
    empty_words: set[str]
    #: the first cell that is not empty
    examples: list[str]


def rows_of(columns: Sequence[parsing.Cells], rows: NDArray[Any]) -> list[parsing.Cells]:
    """Return some rows of all columns."""
    return [*pa.record_batch(columns, [""] * len(columns)).take(rows).columns]


def as_rows(columns: Sequence[parsing.Cells]) -> list[list[str]]:
    """Return the text of each row."""
    texts = [
        cells if cells.type == pa.string() else pa.array(parsing.as_words(cells), pa.string())
        for cells in columns
    ]
    stacked = pa.concat_arrays(texts).fill_null("").to_numpy(zero_copy_only=False)
    return stacked.reshape(len(columns), -1).T.tolist()


def filled(columns: Sequence[parsing.Cells], rows: NDArray[Any]) -> NDArray[np.intp]:
    """Return how many cells of each of some rows are not empty."""
    counts = np.zeros(len(rows), np.intp)
    by_type: dict[Any, list[parsing.Cells]] = {}
    for cells in rows_of(columns, rows) if len(rows) else ():
        by_type.setdefault(cells.type, []).append(cells)
    for cells in map(pa.concat_arrays, by_type.values()):
        counts += (~parsing.is_blank(cells)).reshape(-1, len(rows)).sum(axis=0)
    return counts


def survey(columns: Sequence[parsing.Cells], missing: Sequence[str]) -> Survey:
    """Look at evenly spaced rows of columns of text: all rows, unless the table is wide."""
    text = pa.concat_arrays([*columns] or [pa.array([], pa.string())])
    rows, width = len(columns[0]) if columns else 0, len(columns)
    if rows > (most := max(_MIN_ROWS, _SURVEYED // max(1, width))):
        places = np.arange(width)[:, None] * rows + np.linspace(0, rows - 1, most, dtype=int)
        text, rows = text.take(places.ravel()), most
    written = parsing.as_text(text)
    text = parsing.without(written, [*parsing.NO_NUMBER, *map(str.lower, missing)])

    def cells(pattern: str) -> Any:
        return parsing.matches(text, pattern).reshape(width, rows)

    empty = np.asarray(text.is_null()).reshape(width, rows)
    said = empty & np.asarray(pc.not_equal(written, "")).reshape(width, rows)
    only_words = empty.all(axis=1) & said.any(axis=1)  # "none" and "unknown" may be categories
    plain = {mark: (cells(_plain(mark)) | empty).all(axis=1) & ~only_words for mark in ".,"}
    bare = plain["."] | plain[","]
    numeric = np.ones((width, rows), bool)
    others = text.filter(np.repeat(~bare, rows))
    numeric[~bare] = parsing.may_be_quantities(others).reshape((~bare).sum(), rows)
    return Survey(
        plain=plain,
        decisive=(cells("[.,]") & ~cells(AMBIGUOUS)).any(axis=1),
        grouped=cells(r"\d,\d{3}").any(axis=1),
        padded=cells(r"^0\d{2,}$").any(axis=1),
        respelt=_respelt(text, width, rows),
        words=~np.any(numeric, axis=1) & ~empty.all(axis=1),
        empty_words={*written.filter((said & bare[:, None]).ravel()).unique().to_pylist()},
        examples=written.take(np.arange(width) * rows + empty.argmin(axis=1)).to_pylist()
        if width
        else [],
    )


def _respelt(text: parsing.Cells, width: int, rows: int) -> NDArray[np.bool_]:
    def different(cells: parsing.Cells) -> Any:
        codes = np.asarray(cells.dictionary_encode(null_encoding="encode").indices)
        return 1 + np.count_nonzero(np.diff(np.sort(codes.reshape(width, rows))), axis=1)

    if (short := parsing.without_zeros(text)).equals(text):
        return np.zeros(width, bool)
    numbers = different(short)
    return np.asarray((numbers < different(text)) & (numbers <= max(_FEW_VERSIONS, rows // 2)))


def plain_numbers(
    columns: Sequence[parsing.Cells], mark: str | None
) -> tuple[NDArray[np.float64], NDArray[np.bool_], set[str]]:
    """Return the numbers of columns of text, one row each, and which columns have nothing else.

    Empty cells are NaN, and the third result has their texts. Without a decimal `mark`, only whole
    numbers count.
    """
    text, shape = pa.concat_arrays(columns), (len(columns), len(columns[0]))
    if mark == ".":
        with suppress(pa.ArrowInvalid):
            text[:: max(1, len(text) // 256)].cast(pa.float64())  # a cast is slow to fail
            return parsing.as_floats(text).reshape(shape), np.ones(len(columns), bool), set()
    text = parsing.without(written := parsing.as_text(text), parsing.NO_NUMBER)
    words = {*written.filter(text.is_null()).unique().to_pylist()}
    valid = parsing.matches(text, _plain(mark) if mark else r"^[-+]?\d+$")
    whole = (valid | np.asarray(text.is_null())).reshape(shape).all(axis=1)
    text = pc.if_else(valid, text, None)
    return parsing.as_floats(pc.replace_substring(text, ",", ".")).reshape(shape), whole, words


def _plain(mark: str) -> str:
    return rf"^[-+]?(\d+([{mark}]\d*)?|[{mark}]\d+)([eE][-+]?\d+)?$"
