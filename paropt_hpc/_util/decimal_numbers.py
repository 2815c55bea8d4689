"""Numbers in the cells of a text table, with a decimal point or a decimal comma.

The patterns also suit pyarrow, which applies them to whole columns of a training's table.
"""

import re
from collections import Counter
from collections.abc import Iterable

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


def _possible_marks(text: str) -> list[str]:
    return [mark for mark, number in _COMPILED.items() if number.fullmatch(text)]


def count_marks(cells: Iterable[str]) -> Counter[str]:
    """Return for point and comma how many cells are numbers only with that decimal mark."""
    found = (_possible_marks(cell.strip()) for cell in cells if "." in cell or "," in cell)
    return Counter(marks[0] for marks in found if len(marks) == 1)


def decimal_marks(cells: Iterable[str]) -> str:
    """Return the marks, of point and comma, that some cell clearly uses as a decimal one."""
    return "".join(sorted(count_marks(cells), reverse=True))


def parse_number(cell: str, marks: str = ".") -> float:
    """Return the one finite number of a cell, given its file's decimal `marks`, or ValueError."""
    text = cell.strip().removeprefix("'").replace("\N{MINUS SIGN}", "-")
    if not (possible := _possible_marks(text)):
        raise ValueError(f"must be a number, got {cell[:40]!r}")
    mark = possible[0]
    if len(possible) > 1 and (used := "." * ("." in text) + "," * ("," in text)):
        # With an exponent, nobody groups digits.
        if used != (marks or ".") and re.match(AMBIGUOUS, text):
            raise ValueError(f"is {cell!r}, where {used!r} may mark decimals or thousands")
        mark = used
    if abs(number := float(re.sub(GROUPING[mark], "", text).translate(_PLAIN))) == float("inf"):
        raise ValueError(f"must be finite, got {cell[:40]!r}")
    return number
