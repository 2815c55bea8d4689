"""What the readers of tables have in common: pieces of cells, and the header."""

import difflib
import re
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import numpy as np

from paropt_hpc.errors import DataError
from paropt_hpc.train.data.labels import listed
from paropt_hpc.train.data.tables.cells import Cells, spelling

__all__ = ["MAX_TITLE", "RowError", "Table", "find_header", "name_key"]

MAX_TITLE = 200  # rows in which the header is looked for


class RowError(Exception):
    """A fault in a piece: the row in that piece, and the cause."""


class Table(ABC):
    """A file with named columns, read in pieces of whole rows."""

    separator = ""  # of a text file
    #: the decimal mark if no cell tells; None if it could be either
    decimal: str | None = "."
    #: what was assumed about the file, for the user
    remark = ""
    #: whether a program has made it, so that no row is a spacer, a total or a note
    only_data = False
    #: keys of the categories that a model knows; a row that begins with one is data
    categories: Collection[str] = ()

    def __init__(self, path: str, header: Sequence[str], rows: float) -> None:
        self.path, self.header = path, [*map(spelling, header)]
        self.rows = rows  # an estimate
        self.names: list[str] = []
        seen: Counter[str] = Counter()
        for number, given in enumerate(self.header, 1):
            name = given or f"column {number}"
            seen[name] += 1
            self.names.append(name if seen[name] == 1 else f"{name} ({seen[name]})")
        self._exact = {name: index for index, name in enumerate(self.names)}
        self._similar: dict[str, list[int]] = {}
        for index, name in enumerate(self.names):
            self._similar.setdefault(name_key(name), []).append(index)

    @abstractmethod
    def pieces(self) -> Iterator[Any]:
        """Yield the rows below the header, some megabytes at a time, with little work."""

    @abstractmethod
    def cells(self, piece: Any, plain: Collection[int]) -> list[Cells]:
        """Return the columns of a piece; those in `plain` are likely bare numbers. Thread-safe."""

    @abstractmethod
    def where(self, row: int) -> str:
        """Return file and line of a row, counted from 0 over all pieces; -1 is the header."""

    @property
    def lacks_header(self) -> bool:
        """Whether most names are numbers."""
        return 2 * sum(bool(re.fullmatch(r"[-+.]*\d[-+\d.,eE]*", c)) for c in self.header) > len(
            self.header
        )

    def find(self, name: str) -> int | None:
        """Return the column of this name, or else the only one that is spelled like it."""
        similar = self._similar.get(name_key(name), [])
        return self._exact.get(spelling(name), similar[0] if len(similar) == 1 else None)

    def index(self, name: str, purpose: str) -> int:
        """Return the column of this name, or raise DataError."""
        if (found := self.find(name)) is not None:
            return found
        close = difflib.get_close_matches(name, self.names, n=1)
        hint = f"; did you mean {close[0]!r}?" if close else ""
        if self.lacks_header:
            hint = "; add a first row that names the columns"
        elif len(self.names) == 1:
            hint = "; separate columns by commas, semicolons or tabs"
        raise DataError(
            f"{self.where(-1)}: there is no column {name!r} {purpose}; the columns are "
            f"{listed(self.names, 30)}{hint}"
        )


def name_key(name: str) -> str:
    """Return a column's name without letter case and what separates its words."""
    return re.sub(r"^[#']|[-_ ]", "", spelling(name).casefold())


def find_header(rows: Sequence[Sequence[str]], wanted: Collection[str]) -> tuple[int, int]:
    """Return the index of the header among the first rows, and how many `wanted` names it has.

    It is the first row with the most such names. A title may have one too, but fills few cells.
    """
    keys = {*map(name_key, wanted)}
    filled = [sum(bool(cell.strip()) for cell in row) for row in rows]
    usual = np.median([count for count in filled if count] or [0])
    best = 0, -1
    for index, row in enumerate(rows):
        unnamed_index = filled[index] == len(row) - 1 > 0 and not row[0]
        if filled[index] + unnamed_index > usual / 2:
            hits = len(keys.intersection(map(name_key, row)))
            best = (index, hits) if hits > best[1] else best
            if hits == len(keys):
                break
    return best[0], max(0, best[1])
