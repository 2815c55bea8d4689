"""Finds the separator, header and units of a text table, and the columns that count its rows."""

import csv
import re
import statistics
import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import islice, pairwise, takewhile
from typing import Any, NamedTuple

from paropt_hpc.errors import DataError

MAX_COLUMNS = 100_000
MAX_LINE = 1 << 24  # characters
MAX_TITLE = 200  # lines in which the header is looked for
#: As a separator: any run of spaces and tabs.
SPACES = " "

#: Says how many of the expected names are among the cells of a row.
Known = Callable[[list[str]], int]

_SEPARATORS = (",", ";", "\t", "|", SPACES)
_FEW = 8  # rows that tell what a table looks like below a line
_LONG = 1 << 13  # characters; no title has many such lines
_NUMBER = re.compile(r"\s*[-+\u2212\u2013]?(\d+(\.\d*|,\d+)?|[.,]\d+)([eEdD][-+]?\d+)?\s*")
_AMOUNT = re.compile(r"\W*+\d[\d\W]*+([eEdD][-+]?\d+)?")  # also <6, $5, 50 % and dates
_WITH_UNIT = re.compile(r"[-+]?\d[\d.,]*+\s*([^\W\d]|°)")
_NOTHING = re.compile(r"(?i)\W?n\W?[ad]\W?|[-+]?(nan|inf)|null|none|missing|[-?.\u2013\u2014]*")
_ONE_CELL = re.compile(r"\W*\d+,(\d+|\d{3}\.\d+)\W*|.*, .*")  # that a comma may have split
_COMMENT = re.compile(r"\s*(#+|%+|!|//)")
_RULE = re.compile(r"[-=+|:#\s]*[-=]{3}[-=+|:#\s]*")
_BRACKETED = re.compile(r"\[.*\]|\(.*\)")
_USUAL_UNIT = re.compile(
    r"[kMGcmuµnpf]?(s|m|g|K|Pa|N|J|W|V|A|Hz|eV|L|mol|bar)\^?\d?|h|min|deg.*|[-%]|°.?|.+/.+|[\[(].*"
)

_COUNTER = re.compile(
    r"(?i)(#|id|index|idx|key|rows?|record|entry|line|serial|sample|specimen|obs|observation|case"
    r"|run|trial|test|experiment|measurement|point|subject|patient|num|number|nummer|probe|messung)"
    r"([\W_]*(id|no|nr|num|number))?\W*|(.*[\W_])?(no|nr)\.?"
)
_AXIS = re.compile(
    r"(?i)[a-z]\d*$|time|day|week|month|year|hour|min|sec|step|age|cycle"
    r"|level|dose|size|temp|depth|zeit|jahr|monat|woche|alter|.*\S\s*[\[(].+[\])]$"  # or a unit
)


class Layout(NamedTuple):
    """How a text table is written."""

    separator: str
    #: the name of each column; if `lacks_names`, the first row
    header: list[str]
    #: of each column, without brackets; empty if no row has them
    units: list[str]
    #: index of the first line of the header
    first: int
    #: index of the first line below header and units
    body: int
    #: how many of the expected names the header has
    hits: int
    #: whether rows begin with a name that the header lacks, as R writes them; `header` has ""
    row_names: bool = False


class _Row(NamedTuple):
    cells: list[str]
    text: str
    first: int
    end: int


def name_keys(names: Iterable[str]) -> list[str]:
    """Return names of columns without letter case and what separates their words."""
    # One text for all of them: a header may have thousands.
    text = "".join("\0" + name.replace("\0", "") for name in names)
    text = re.sub("[\\s\ufeff\u200b]", "", unicodedata.normalize("NFC", text).casefold())
    text = re.sub(r"(\0-?\d+)[.,]0(?=\0|$)", r"\1", text)
    return re.sub(r"\0[#']", "\0", text).replace("-", "").replace("_", "").split("\0")[1:]


def count_names(wanted: Collection[str]) -> Known:
    """Return a function that counts the `wanted` names among cells, in any spelling."""
    keys = {*name_keys(wanted)}
    return lambda cells: len(keys.intersection(name_keys(cells))) if keys else 0


def lacks_names(header: Sequence[str]) -> bool:
    """Return whether most cells are numbers."""
    return 2 * sum(map(_is_number, header)) > len(header)


def is_comment(line: str) -> bool:
    """Return whether a line between columns that spaces separate is a comment or a rule."""
    return bool(_COMMENT.match(line) or _RULE.fullmatch(line[:1000]))


def check_width(columns: int, where: str) -> None:
    """Raise DataError if a table has too many columns."""
    if columns > MAX_COLUMNS:
        raise DataError(
            f"{where} has {columns:,} columns, and a table may have {MAX_COLUMNS:,}; check that "
            "each sample is one row, or save the numbers as .npy or HDF5"
        )


def check_length(line: str | bytes, where: str) -> None:
    """Raise DataError if a line is too long."""
    if len(line) > MAX_LINE:
        raise DataError(
            f"{where} has a line of more than {MAX_LINE:,} characters, which is the limit; check "
            "that it is a table with one row in each line"
        )


def within_limits(lines: Iterable[str], source: str) -> Iterator[str]:
    """Yield lines; raise DataError at one that is too long or has too many cells."""
    for line in lines:
        check_length(line, source)
        if len(line) > MAX_COLUMNS:
            bare = re.sub(r'"[^"]*"', "x", line)
            count = max(map(bare.count, _SEPARATORS[:-1]))
            check_width(count + 1 if count else len(bare.split()), source)
        yield line


def first_lines(lines: Iterable[str], title: int = MAX_TITLE) -> list[str]:
    """Return the lines that `find_layout` needs; of a wide table, these are few."""
    found: list[str] = []
    long = 0
    for line in islice(lines, title + _FEW):
        found.append(line)
        if (long := long + (len(line) > _LONG)) > _FEW:
            break
    return found


def split_lines(lines: Iterable[str], separator: str, *, exact: bool = False) -> Any:
    """Return a `csv.reader`; if `exact`, cells keep leading spaces, and stray quotes raise."""
    if separator == SPACES:
        lines = (line.strip().replace("\t", " ") + "\n" for line in lines)
        if not exact:  # R escapes quotation marks
            lines = (line.replace('\\"', '""') for line in lines)
    skips = separator == SPACES or not exact
    return csv.reader(lines, delimiter=separator, skipinitialspace=skips, strict=exact)


def find_layout(lines: Sequence[str], known: Known, *, units: bool = True) -> Layout:
    """Return the layout under which the header has most of the `known` names.

    Among equals, that one wins whose rows are as wide as the header. Spaces come last, because
    they also occur inside cells. Without `units`, all rows below the header are data.
    """
    present = [one for one in _SEPARATORS[1:] if any(one in line for line in lines)]
    if "\t" in present and SPACES not in present:
        present.append(SPACES)
    found = (_layout(lines, separator, known, units) for separator in (",", *present))
    return max(found, key=lambda pair: pair[0])[1]


def find_header(rows: Sequence[list[str]], known: Known) -> tuple[int, int]:
    """Return the index of the header among some rows, and how many `known` names it has.

    It is the first row with the most such names. A title may have one too, but fills few cells.
    """
    filled = [sum(map(bool, map(str.strip, row))) for row in rows]
    usual = statistics.median([count for count in filled if count] or [0])
    best, found = (-1, False), 0
    for index, row in enumerate(rows):
        unnamed_index = 0 < filled[index] == len(row) - 1 and not row[0]
        hits, full = known(row), filled[index] + unnamed_index > usual / 2
        without_row_names = hits and len(row) + 1 == usual
        if (full or hits > 1 or without_row_names) and (hits, full) > best:
            best, found = (hits, full), index
    return found, max(0, best[0])


def find_units(row: Sequence[str], below: Sequence[Sequence[str]]) -> list[str]:
    """Return the units in the row under a header, without brackets; none if it is data.

    Units are words above columns of numbers. A word that recurs in its column is data.
    """
    cells = [cell.strip() for cell in row]
    if any(cell != "1" and (_is_amount(cell) or _WITH_UNIT.match(cell)) for cell in cells):
        return []
    votes = 0
    for index, cell in enumerate(cells):
        if _NOTHING.fullmatch(cell):
            continue
        column = [one[index].strip() for one in below if index < len(one)]
        values = [text for text in column if not _NOTHING.fullmatch(text)]
        if cell == "1":
            votes -= 1
        elif cell in values:
            return []
        elif _BRACKETED.fullmatch(cell) or 2 * sum(map(_is_amount, values)) > len(values):
            votes += 1 + bool(_USUAL_UNIT.fullmatch(cell))
        elif values:
            votes -= not _USUAL_UNIT.fullmatch(cell)
    return [c[1:-1].strip() if _BRACKETED.fullmatch(c) else c for c in cells] if votes > 0 else []


def _is_amount(cell: str) -> bool:
    return bool(_AMOUNT.fullmatch(cell))


def _is_number(cell: str) -> bool:
    return bool(_NUMBER.fullmatch(cell))


def _rows(lines: Sequence[str], separator: str) -> list[_Row]:
    """Return the rows that are not blank. A stray quotation mark in a title spoils only that."""
    rows, first = [], 0
    while first < len(lines):
        text, count = lines[first].rstrip("\r\n"), 1
        cells = text.split(None if separator == SPACES else separator)
        if '"' in text:
            ends = (n for n in range(first + 1, len(lines)) if lines[n].count('"') % 2)
            end = next(ends, first) if text.count('"') % 2 else first
            reader = split_lines(lines[first : end + 1], separator)
            try:
                cells, count = next(reader), reader.line_num
            except csv.Error:
                cells = [text]
        if text.strip() and not re.fullmatch(r"sep=.", text):
            rows.append(_Row(cells, text, first, first + count))
        first += count
    return rows


def _layout(
    lines: Sequence[str], separator: str, known: Known, with_units: bool
) -> tuple[tuple[int, ...], Layout]:
    """Return how well a separator fits, and the layout that it gives."""
    rows = _rows(lines, separator)
    if separator == SPACES:
        index, header = _spaced_header(rows, known)
    else:
        index, _ = find_header([row.cells for row in rows], known)
        header = rows[index].cells if rows else []
    if not header:
        return (), Layout(separator, [""], [], 0, 1, 0)
    hits, (top, *below) = known(header), rows[index:]
    data = [row for row in below if separator != SPACES or not is_comment(row.text)]
    row_names = _has_row_names(len(header), data, separator)
    header = [""] * row_names + header
    named = not lacks_names(header)
    units, body = (
        _units(len(header), row_names, top, below, separator)
        if named and with_units
        else ([], top.end)
    )
    widths = [len(row.cells) for row in data if row.first >= body]
    alike = widths.count(len(header))
    regular = 2 * alike >= len(widths)
    numbers = bool(data) and all(map(_is_number, data[-1].cells[:_FEW]))
    worded = named and not all(map(_is_amount, header))  # a comma splits 1;2,5 into no names
    score = hits, len(header) > 1, regular, worded, separator != SPACES, numbers, alike, len(header)
    return score, Layout(separator, header, units, top.first, body, hits, row_names)


def _units(
    width: int, row_names: bool, header: _Row, below: list[_Row], separator: str
) -> tuple[list[str], int]:
    """Return the units, and the first line of data."""
    units: list[str] = []
    body = header.end
    for place, row in enumerate(below[:3]):
        if _RULE.fullmatch(row.text[:1000]):
            body = row.end
            continue
        cells = _spaced_names(row, width) if separator == SPACES else row.cells
        cells = [""] * (row_names and len(cells) < width) + cells
        following = [*takewhile(header.cells.__ne__, (one.cells for one in below[place + 1 :]))]
        if units or not (units := find_units(cells, following)):
            break
        if separator == SPACES and len(units) != width:  # nothing tells which columns have none
            if _COMMENT.match(row.text):
                return [], body
            units = [""]
        units, body = (units + [""] * width)[:width], row.end
    return units, body


def _has_row_names(width: int, data: list[_Row], separator: str) -> bool:
    """Return whether each row has one more cell than the header, which is its name."""
    wider = [row for row in data if len(row.cells) == width + 1]
    names = [name for row in wider if (name := row.cells[0].strip())]
    if 2 * len(wider) <= len(data) or len({*names}) < len(names):
        return False
    if not any(row.cells[-1].strip() for row in wider):  # each row ends with a separator
        return False
    if wider[0].text.lstrip().startswith('"') and separator != ",":
        return True
    # The further cell may also come from a decimal comma, or from a space in a name or a date.
    counted = names == [str(number + 1) for number in range(len(names))]
    if separator == ",":
        pairs = ([*map(",".join, pairwise(row.cells))] for row in wider)
        split = any(all(map(_ONE_CELL.fullmatch, some)) for some in zip(*pairs, strict=True))
        if len(names) == len(data) > 2 and not split:
            return True
        return (counted and width > 1) or all(
            row.text.startswith('"') for row in wider if row.cells[0]
        )
    if separator == SPACES and width == 1:
        return False
    return all(name.isdigit() or not _AMOUNT.fullmatch(name) for name in names)


def _spaced_names(row: _Row, width: int) -> list[str]:
    """Return the cells of a header or of units, divided so that there are `width`, if possible."""
    mark = _COMMENT.match(row.text)
    text = row.text[mark.end() if mark else 0 :].strip()
    words = [word for word in (text.split() if '"' not in text else row.cells) if word]
    if mark and '"' in text and words[0] == mark[1]:
        words = words[1:]
    aligned, with_units = re.split(r"\s\s+|\t", text), re.split(r"\s++(?![\[(])", text)
    choices = (words, row.cells) if '"' in text else (words, row.cells, aligned, with_units)
    return next((cells for cells in choices if len(cells) == width), words)


def _spaced_header(rows: list[_Row], known: Known) -> tuple[int, list[str]]:
    """Return index and names of the header between spaces; no names if there is no table.

    Any sentence has such columns, so a header must also be as wide as the rows below it. Of
    several such lines above the same rows it is the last, unless that has units.
    """
    data = [index for index, row in enumerate(rows) if not is_comment(row.text)]
    numeric = [any(map(_is_number, row.cells)) for row in rows]
    best, found, rivals = (-1, False), (0, list[str]()), False
    for index, row in enumerate(rows):
        below = [*islice((other for other in data if other > index), _FEW)]
        widths = [len(rows[other].cells) for other in below if numeric[other]]
        widths = widths or [len(rows[other].cells) for other in below]
        width = statistics.mode(widths[:3]) if widths else len(row.cells)
        names = _spaced_names(row, width)
        following = [rows[other] for other in below]
        fits = len(names) == width or _has_row_names(len(names), following, SPACES) or not below
        score = known(names), any(numeric[other] for other in below[:2])
        is_data = numeric[index] and not is_comment(row.text)
        later = rivals and score == best and not is_data and not _are_usual_units(names)
        if fits and not _RULE.fullmatch(row.text[:1000]) and (score > best or later):
            best, found, rivals = score, (index, names), score[1]
        rivals = rivals and not is_data
    return found


def _are_usual_units(cells: list[str]) -> bool:
    return all(map(_USUAL_UNIT.fullmatch, cells))


def names_a_counter(name: str) -> bool:
    """Return whether such a column numbers the rows, as ``sample`` or ``Test no.`` does."""
    return _COUNTER.fullmatch(name) is not None


def may_name_a_counter(name: str) -> bool:
    """Return whether only the other columns tell a quantity from a counter, as for ``i``."""
    return re.fullmatch("[ijknN]|(?i:steps?)", name) is not None


def names_an_axis(name: str) -> bool:
    """Return whether such a column is a quantity, as ``time`` or ``load [kN]`` is."""
    return _AXIS.match(name) is not None and not names_a_counter(name)
