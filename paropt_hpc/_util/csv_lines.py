"""Rows as lines of CSV."""

import csv
from collections.abc import Iterable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any

from paropt_hpc._util.table_layout import SPACES


def csv_text(rows: Iterable[Sequence[Any]], separator: str = ",", newline: str = "\n") -> str:
    """Return rows as text; cells are quoted only where a reader needs it."""
    return "".join(csv_lines(rows, separator, newline))


def csv_lines(rows: Iterable[Sequence[Any]], separator: str, newline: str) -> Iterator[str]:
    """Yield the text of each row of `csv_text`."""
    spaced = separator == SPACES
    # The library quotes the cells that have a character of its line end.
    end = "\r\n" + "\t" * spaced
    minimal, quoting = (
        csv.writer(SimpleNamespace(write=str), delimiter=separator, lineterminator=end, quoting=how)
        for how in (csv.QUOTE_MINIMAL, csv.QUOTE_NONNUMERIC)
    )
    # Between spaces, an empty cell would vanish.
    lines = ((quoting if spaced and "" in row else minimal).writerow(row) for row in rows)
    return (line.removesuffix(end) + newline for line in lines)
