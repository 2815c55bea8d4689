"""Tells whole numbers that name something, or count the rows, from quantities."""

import re
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.train.data.tables.cells import Cells, as_floats, is_text, matches, parse_numbers
from paropt_hpc.train.data.tables.columns import FEW, ColumnReader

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
    if not (
        CODE_NAMES.search(reader.name)
        or (may_be_padded and matches(cells, r"^\s*0\d\d+\s*$").any())
    ):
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
