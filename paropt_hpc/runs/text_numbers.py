"""Numbers in the cells of a text table, with a decimal point or a decimal comma."""

import re
from collections.abc import Iterable

__all__ = ["decimal_marks", "parse_number"]

_NUMBER = re.compile(r"[-+]?(\d+([.,]\d*)?|[.,]\d+)([eEdD][-+]?\d+)?", re.ASCII)
_GROUPED = re.compile(r"[-+]?[1-9]\d{0,2}([., '\xa0\u202f])\d{3}(\1\d{3})*(?!\1)[.,]\d+")
_AMBIGUOUS = re.compile(r"[-+]?[1-9]\d{0,2}[.,]\d{3}")  # 1,234: a fraction, or thousands
_PLAIN = str.maketrans(",dD", ".ee")  # Fortran writes 1.0D-03


def decimal_marks(cells: Iterable[str]) -> str:
    """Return the marks, of point and comma, that some cell uses beyond doubt as a decimal one."""

    def uses(cell: str, mark: str) -> bool:
        return mark in cell and bool(_NUMBER.fullmatch(cell)) and not _AMBIGUOUS.fullmatch(cell)

    texts = [cell.strip() for cell in cells]
    return "".join(mark for mark in ".," if any(uses(text, mark) for text in texts))


def parse_number(cell: str, marks: str = ".") -> float:
    """Return the number in a cell of a file whose decimal marks are `marks`.

    Raises
    ------
    ValueError
        If it is no finite number, or could be two.
    """
    text = cell.strip().removeprefix("'").replace("\N{MINUS SIGN}", "-")
    if not _NUMBER.fullmatch(text):
        if not (grouped := _GROUPED.fullmatch(text)):
            raise ValueError(f"must be a number, got {cell[:40]!r}")
        text = text.replace(grouped[1], "")
    elif _AMBIGUOUS.fullmatch(text) and text[-4] != (marks or "."):
        raise ValueError(f"is {cell!r}, where {text[-4]!r} may mark decimals or thousands")
    if abs(number := float(text.translate(_PLAIN))) == float("inf"):
        raise ValueError(f"must be finite, got {cell[:40]!r}")
    return number
