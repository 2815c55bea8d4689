"""The values of variables and extras as cells of a table, and back."""

import hashlib
import json
import re
import sys
import unicodedata
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakValueDictionary

import numpy as np

from paropt_hpc._util.decimal_numbers import parse_number
from paropt_hpc.metaheuristics.history.csv_dialect import FALSE, TRUE, as_text
from paropt_hpc.metaheuristics.objectives.extra_outputs import Extra, array_text
from paropt_hpc.metaheuristics.space import Binary, Categorical, Variable

#: Takes a cell and the decimal marks of its file; raises ValueError.
Parser = Callable[[str, str], float]
_SHORT = 100  # characters


class UnknownChoice(ValueError):
    """A cell is none of the choices."""


class Choices:
    """The `cells` that are written for some choices, and how to read them."""

    def __init__(self, choices: Sequence[Any]) -> None:
        # Tables of earlier releases, and those that users write, have no apostrophes.
        self._exact = {str(choice): i for i, choice in enumerate(choices)}
        self.cells: list[Any] = []
        self._similar: dict[float | str, list[int]] = {}
        for i, choice in enumerate(choices):
            cell = choice if isinstance(choice, int | float) else as_text(str(choice))
            while str(cell) != str(choice) and cell in self._exact:
                cell = "'" + cell
            self.cells.append(cell)
            self._exact[str(cell)] = i
            self._similar.setdefault(_meaning(str(choice), "."), []).append(i)

    def parse(self, cell: str, marks: str) -> float:
        """Return the index of the choice in a cell."""
        if cell in self._exact:
            return self._exact[cell]
        found = self._similar.get(_meaning(cell, marks), [])
        if len(found) == 1:
            return found[0]
        listed = ", ".join(map(str, self.cells))[:200]
        raise (ValueError if found else UnknownChoice)(f"must be one of {listed}, got {cell!r}")


def _meaning(cell: str, marks: str) -> float | str:
    """Return what is left of a cell however a spreadsheet writes it."""
    with suppress(ValueError):
        return float(f"{parse_number(cell, marks):.9g}")
    word = " ".join(unicodedata.normalize("NFC", cell).split()).lstrip("'").casefold()
    return "true" if word in (*TRUE, "yes") else "false" if word in (*FALSE, "no") else word


def parser_of(variable: Variable) -> Parser:
    """Return what turns a cell of a variable into its number in `Space.vectors`."""
    if isinstance(variable, Categorical):
        return Choices(variable.choices).parse
    return _parse_truth if isinstance(variable, Binary) else parse_number


def _parse_truth(cell: str, marks: str) -> float:
    meaning = _meaning(cell, marks)
    if meaning not in ("true", "false", 1, 0):
        raise ValueError(f"must be True or False, got {cell!r}")
    return meaning in ("true", 1)


def parse_whole(cell: str, marks: str) -> int:
    """Return the count in a cell, which may be written as ``1.0``."""
    number = parse_number(cell, marks)
    if number < 0 or not number.is_integer():
        raise ValueError(f"must be a whole number, got {cell!r}")
    return int(number)


def extra_cell(extra: Extra) -> bool | int | float | str:
    """Return the cell of an extra; text that could pass for anything else gets an apostrophe."""
    if isinstance(extra, list):
        return array_text(extra)
    if not isinstance(extra, str):
        return extra
    return as_text(extra) if extra and parse_extra(extra, ".") == extra else "'" + extra


def parse_extra(cell: str, marks: str) -> Extra:
    """Undo `extra_cell`, also after a spreadsheet has saved the cell."""
    if (word := cell.strip()).startswith("'"):
        return _shared(cell.partition("'")[2])
    if word.startswith("[") and " " not in word and (array := _array(word)) is not None:
        return array
    if word.casefold() in (*TRUE, *FALSE):
        return word.casefold() in TRUE
    if word in ("nan", "inf", "-inf"):
        return float(word)
    with suppress(ValueError):
        return int(word) if re.fullmatch(r"-?[0-9]+", word) else parse_number(word, marks)
    return _shared(cell)


class _Array(list[Any]):
    """Unlike a list, it can have weak references."""


_arrays: WeakValueDictionary[bytes, _Array] = WeakValueDictionary()  # by the digest of their cell


def _array(text: str) -> list[Any] | None:
    """Return the one copy of the array in a cell, as `_shared` does; None if it has none."""
    key = hashlib.blake2b(text.encode(errors="replace"), digest_size=16).digest()
    if (array := _arrays.get(key)) is None:
        with suppress(ValueError, RecursionError):
            if np.asarray(values := json.loads(text)).dtype.kind in "fiub":
                array = _arrays[key] = _Array(values)
    return array


def _shared(text: str) -> str:
    """Return the one copy of a long text, since a resumed search reads its table more than once."""
    return sys.intern(text) if len(text) > _SHORT else text
