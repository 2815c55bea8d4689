"""Reads a table by the rules of the releases up to 0.16.0, for the runs that they have begun.

Their parameters fit only the features and classes that those rules gave.
"""

import re
from typing import Any

from numpy.typing import NDArray

from paropt_hpc._stored.encodings import GUESSED
from paropt_hpc.train.data.tables.columns import ColumnReader
from paropt_hpc.train.data.tables.delimited import Delimited
from paropt_hpc.train.data.tables.identifiers import counts_up, is_serial
from paropt_hpc.train.data.tables.selection import Selection

_AXIS = re.compile(
    r"(?i)([a-z]\d*$|time|day|week|month|year|hour|min|sec|step|age|cycle"
    r"|level|dose|size|temp|depth|jahr|monat|woche|alter)"
)


class GuessingDelimited(Delimited):
    """Takes the lines that are not UTF-8 for Windows-1252."""

    def _utf8(self, content: bytes, line: int = 1) -> bytes:
        return content if content.isascii() else content.decode(GUESSED).encode()


class DroppingSelection(Selection):
    """Leaves out the columns that are in doubt."""

    has_earlier_rules = True

    def _numbers_the_rows(self, reader: ColumnReader, x: NDArray[Any], y: NDArray[Any]) -> bool:
        name = reader.name if self.is_early else reader.name.lstrip("#% ")
        return is_serial(reader, x) or (counts_up(reader, x) and not _AXIS.match(name))

    def _settle_order(self, reader: ColumnReader) -> None:
        if reader in getattr(self, "readers", ()):  # its first rows were empty
            reader.kind = "category"
            return
        reader.form = reader.date_order(self._table)
        if reader.form is None:
            self.left_out[reader.name] = "day or month first?"
