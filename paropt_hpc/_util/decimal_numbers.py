"""Numbers in the cells of a text table, with a decimal point or a decimal comma.

``1.250`` is a fraction, or has thousands. Any cell such as ``2.5`` shows that it is a fraction.
Without one, it is in doubt between semicolons, and between tabs if its column has whole numbers,
since spreadsheets with a decimal comma write these separators. Readers refuse a number in doubt,
and name their setting for the decimal mark.

The patterns also suit pyarrow, which applies them to whole columns of a training's table.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence

_SPACES = " \xa0\u2000-\u200a\u202f\u205f\u3000'\u2019"


def _number(mark: str, other: str) -> str:
    grouped = (
        rf"[1-9]\d{{0,2}}({between}\d{{3}})+|[1-9]\d?({between}\d\d)+{between}\d{{3}}"  # or Indian
        for between in (f"[{other}]", f"[{_SPACES}]")
    )
    return rf"^[-+]?((\d+|{'|'.join(grouped)})([{mark}]\d*)?|[{mark}]\d+)([eEdD][-+]?\d+)?$"


#: By decimal mark: the pattern of a number, and of what may separate its thousands.
NUMBER = {".": _number(".", ","), ",": _number(",", ".")}
GROUPING = {".": f"[,{_SPACES}]", ",": f"[.{_SPACES}]"}
#: 1,234 is a fraction, or has thousands.
AMBIGUOUS = r"^[^\d.,]*[1-9]\d{0,2}[.,]\d{3}\D*$"

_COMPILED = {mark: re.compile(pattern, re.ASCII) for mark, pattern in NUMBER.items()}
_PLAIN = str.maketrans(",dD", ".ee")  # Fortran writes 1.0D-03
_MINUS = str.maketrans("\N{MINUS SIGN}\N{EN DASH}", "--")
_SMALL_WHOLE = re.compile(r"[-+]?[1-9]\d{0,2}")


class AmbiguousNumber(ValueError):
    """A cell has decimals or thousands, and its table does not tell which."""


class StatedMark(str):
    """A decimal mark that the user has named; the other mark then separates thousands."""


def _bare(cell: str) -> str:
    text = cell.strip().removeprefix("'")
    return text if text.isascii() else text.translate(_MINUS)


def _possible_marks(text: str) -> list[str]:
    return [mark for mark, number in _COMPILED.items() if number.fullmatch(text)]


def count_marks(cells: Iterable[str]) -> Counter[str]:
    """Return for point and comma how many cells are numbers only with that decimal mark."""
    found = (_possible_marks(_bare(cell)) for cell in cells if "." in cell or "," in cell)
    return Counter(marks[0] for marks in found if len(marks) == 1)


def decimal_marks(rows: Iterable[Sequence[str]], separator: str) -> str:
    """Return the decimal marks of a table: point, comma, both, or none if that is in doubt."""
    marks: set[str] = set()
    whole: set[int] = set()  # columns
    grouped: set[int] = set()
    for cells in rows:
        marks.update(count_marks(cells))
        for place, text in enumerate(map(_bare, cells) if separator == "\t" and not marks else ()):
            if _SMALL_WHOLE.fullmatch(text):
                whole.add(place)
            elif re.match(AMBIGUOUS, text):
                grouped.add(place)
    if marks:
        return "".join(sorted(marks, reverse=True))
    return "" if separator == ";" or whole & grouped else "."


def is_number(cell: str) -> bool:
    """Return whether a cell is a number with either decimal mark."""
    return bool(_possible_marks(_bare(cell)))


def parse_number(cell: str, marks: str = ".") -> float:
    """Return the one finite number of a cell, given its file's decimal `marks`, or ValueError."""
    text = _bare(cell)
    if not (possible := _possible_marks(text)):
        raise ValueError(f"must be a number, got {cell[:40]!r}")
    mark = possible[0]
    if len(possible) > 1 and (used := "." * ("." in text) + "," * ("," in text)):
        # With an exponent, nobody groups digits.
        mark = used
        if used != marks and re.match(AMBIGUOUS, text):
            if not isinstance(marks, StatedMark):
                raise AmbiguousNumber(f"is {cell!r}, where {used!r} may mark decimals or thousands")
            mark = marks
    if abs(number := float(re.sub(GROUPING[mark], "", text).translate(_PLAIN))) == float("inf"):
        raise ValueError(f"must be finite, got {cell[:40]!r}")
    return number
