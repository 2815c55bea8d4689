"""What the readers of tables have in common: pieces of cells, and the header."""

import difflib
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from paropt_hpc._util.table_layout import check_width, lacks_names, name_keys
from paropt_hpc.errors import DataError
from paropt_hpc.train.data.labels import listed
from paropt_hpc.train.data.tables.parsing import Cells, spelling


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
    #: whether the user has said so
    all_rows = False
    #: as in `DataConfig`
    is_early = False
    #: keys of the categories that a model knows; a row that begins with one is data
    categories: Collection[str] = ()
    #: in a table to predict, the columns that the model reads as numbers or dates
    numeric: Collection[int] | None = None
    #: of each column, if a row below the header has them
    units: Sequence[str] = ()
    #: whether the first column has the names of the rows, and none in the file's header
    row_names = False

    def __init__(self, path: str, header: Sequence[str], rows: float) -> None:
        check_width(len(header), path)
        self.path, self.header = path, [*map(spelling, header)]
        self.rows = rows  # an estimate
        #: that have been seen in place of numbers, such as NA
        self.empty_words: set[str] = set()
        self.names: list[str] = []
        seen: Counter[str] = Counter()
        for number, given in enumerate(self.header, 1):
            name = given or f"column {number}"
            seen[name] += 1
            self.names.append(name if seen[name] == 1 else f"{name} ({seen[name]})")
        self._exact = {name: index for index, name in enumerate(self.names)}
        self._similar: dict[str, list[int]] = {}
        for index, key in enumerate(name_keys(self.names)):
            self._similar.setdefault(key, []).append(index)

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
        return lacks_names(self.header)

    def find(self, name: str) -> int | None:
        """Return the column of this name, or else the only one that is spelled like it."""
        if (exact := self._exact.get(spelling(name))) is not None:
            return exact
        similar = self._similar.get(name_key(name), [])
        return similar[0] if len(similar) == 1 else None

    def unit(self, index: int) -> str:
        """Return what the row of units says about a column; ``""`` for a pure number."""
        unit = spelling(self.units[index]) if self.units else ""
        return "" if unit in ("1", "-", "\u2013") else unit

    def index(self, name: str, purpose: str) -> int:
        """Return the column of this name, or raise DataError."""
        if (found := self.find(name)) is not None:
            return found
        close = difflib.get_close_matches(name, self.names, n=1)
        hint = f"; did you mean {close[0]!r}?" if close else ""
        if self.lacks_header:
            hint = "; add a first row that names the columns"
        elif len(self.names) == 1:
            hint = "; separate columns by commas, semicolons, tabs or spaces"
        raise DataError(
            f"{self.where(-1)}: there is no column {name!r} {purpose}; the columns are "
            f"{listed(self.names, 30)}{hint}"
        )


def name_key(name: str) -> str:
    """Return a column's name without letter case and what separates its words."""
    return name_keys([name])[0]
