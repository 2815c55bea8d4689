"""Reads columns in one notation together, such as thousands of prices or of dates.

This is only a short cut. A column with any other cell is left to its own `ColumnReader`.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.tables import parsing
from paropt_hpc.train.data.tables.column_survey import survey
from paropt_hpc.train.data.tables.columns import ColumnReader
from paropt_hpc.train.data.tables.table import Table

_MANY = 20  # columns
_NUMBER = re.compile(r"^[-+(]|[\d.,)\s]")


class ColumnGroup(NamedTuple):
    """Some columns, read by one notation."""

    #: one row for each column
    values: NDArray[np.float64]
    #: of each column, whether all its cells are in that notation or empty
    done: NDArray[np.bool_]
    #: the texts of empty cells
    empty_words: set[str]
    #: of each column, how many years have two digits
    short_years: NDArray[np.intp]
    #: of each column, how many numbers are negative without a leading minus
    negated: NDArray[np.intp]


def make_readers(
    table: Table, sample: list[parsing.Cells], config: DataConfig
) -> list[ColumnReader]:
    """Return a reader of numbers for each column, and settle the decimal mark of the table.

    A column whose cells leave the mark open follows the other columns.
    """
    readers = [
        ColumnReader(name, i, missing=config.missing or ()) for i, name in enumerate(table.names)
    ]
    texts = [reader for reader in readers if parsing.is_text(sample[reader.index])]
    found = survey([sample[reader.index] for reader in texts], config.missing or ())
    table.empty_words |= found.empty_words
    groups: dict[str, list[ColumnReader]] = {}
    for place, reader in enumerate(texts):
        if marks := [mark for mark in ".," if found.plain[mark][place]]:
            reader.form = config.decimal or (marks[0] if found.decisive[place] else None)
        elif found.words[place]:
            reader.form = config.decimal
        else:
            alone = config.is_early or found.padded[place]
            key = f"{place}" if alone else _NUMBER.sub("", found.examples[place])
            groups.setdefault(key, []).append(reader)
    for group in groups.values():
        for some in [group] if len(group) >= _MANY else ([reader] for reader in group):
            _set_mark(some, sample, config.decimal)
    if seen := {reader.form for reader in texts} - {None}:
        table.decimal = seen.pop() if len(seen) == 1 else None
    elif table.separator != "," and found.grouped.any():
        table.decimal = None if table.decimal == "." else table.decimal
    for group in (group for group in groups.values() if len(group) >= _MANY):
        _guess_together(group, sample, table.decimal)
        for reader in (reader for reader in group if reader.like is None):
            _set_mark([reader], sample, config.decimal)
    for reader in readers:
        reader.form = reader.form or table.decimal
    for place, reader in enumerate(texts):
        bare = bool(found.plain[reader.form or "."][place])
        reader.respelt = bool(found.respelt[place]) and not config.is_early
        usual = reader.form is not None and reader.form == table.decimal
        reader.plain = bare and usual and not reader.respelt
        if found.words[place] or (bare and not found.padded[place]):
            reader.looks = "numbers" if bare else "words"
    return readers


def _some_cells(readers: Iterable[ColumnReader], sample: list[parsing.Cells]) -> parsing.Cells:
    """Return about a thousand cells from all over some columns."""
    first, *others = (sample[reader.index] for reader in readers)
    if not others:
        return first
    cells = pa.concat_arrays([first, *others])
    return cells.take(np.linspace(0, len(cells) - 1, min(len(cells), 1009), dtype=int))


def _set_mark(readers: list[ColumnReader], sample: list[parsing.Cells], stated: str | None) -> None:
    mark = stated or parsing.decimal_mark(readers[0].text(_some_cells(readers, sample)).drop_null())
    for reader in readers:
        reader.form = mark


def _guess_together(
    readers: list[ColumnReader], sample: list[parsing.Cells], mark: str | None
) -> None:
    """Guess one notation for some columns, and offer it to those that have nothing else."""
    like = replace(readers[0], form=readers[0].form or mark)
    like.guess(cells := _some_cells(readers, sample))
    if like.kind == "category" or (like.kind == "date" and like.form is None):
        return
    like.learn_notation(cells)
    values, done, *_ = read_together([like] * len(readers), [sample[r.index] for r in readers])
    ordered = np.sort(values)
    done &= ~np.isnan(ordered[:, 0])
    if like.unit:  # a few values with a unit are categories
        done &= (np.diff(ordered) > 0).sum(axis=1) >= 5
    figures = (find(values[done], axis=1).tolist() for find in (np.nanmin, np.nanmean, np.nanmax))
    for place, *usual in zip(np.flatnonzero(done).tolist(), *figures, strict=True):
        readers[place].like = like
        readers[place].usual = like.usual if like.kind == "date" else tuple(usual)


def read_together(readers: Sequence[ColumnReader], columns: Sequence[parsing.Cells]) -> ColumnGroup:
    """Convert columns of text whose readers have the same kind, form, unit and sign."""
    like = readers[0]
    coded = pa.concat_arrays(columns).dictionary_encode(null_encoding="encode")
    places = np.asarray(coded.indices).reshape(len(columns), -1)
    text = replace(like, unit="").text(coded.dictionary)
    empty = np.asarray(text.is_null())
    short = minus = np.zeros(places.shape, bool)
    if like.kind == "date":
        values = parsing.parse_dates(text, like.form or "%d-%m", like.sign)
        valid, short = np.isfinite(values), parsing.matches(text, parsing.SHORT_YEAR)[places]
        ends = np.array([(reader.usual[0], reader.usual[-1]) for reader in readers])
        values = parsing.in_century(values[places], short, ends.mean(axis=1, keepdims=True))
    else:
        values, valid = _amounts(like, text)
        values = like.without_missing(values)
        values, minus = values[places], parsing.negated(text, values)[places]
    words = parsing.as_text(coded.dictionary.filter(empty)).to_pylist()
    done = (valid | empty)[places].all(axis=1)
    return ColumnGroup(values, done, {*words}, short.sum(axis=1), minus.sum(axis=1))


def _amounts(
    like: ColumnReader, text: parsing.Cells
) -> tuple[NDArray[np.float64], NDArray[np.bool_]]:
    """Return numbers, and which have the sign or unit of a column and no other."""
    # Without regular expressions, what is left is mostly fit for a quick cast.
    if like.unit:
        bare = pc.utf8_slice_codeunits(text, 0, -len(like.unit))
        text = pc.if_else(pc.ends_with(text, like.unit), bare, None)
    elif like.sign:
        bare = pc.replace_substring(text, like.sign, "", max_replacements=1)
        text = pc.if_else(pc.match_substring(text, like.sign), bare, None)
    values, signs = parsing.parse_amounts(pc.utf8_trim_whitespace(text), like.form or ".")
    valid = np.isfinite(values) & (signs is None or signs == "")
    return values, valid if like.form else valid & ~parsing.matches(text, "[.,]")
