"""LIBSVM text to arrays: the format in which sparse samples come, one a line.

A line is ``label index:value index:value ...`` with indices from 1, ascending; ``#`` starts a
comment, and empty lines count for nothing. Numbers are finite decimals; values are rounded to
float64 and from there to float32.
"""

import operator
import re
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels.memory import check_array, to_bytes

__all__ = ["Counts", "LibsvmError", "count", "parse"]

_FAULTS = (
    "",
    "expected a label, a finite number",
    "expected index:value with an index from 1 to 2147483647",
    "indices must ascend",
    "expected a finite number after the colon",
    "a number is out of the range of its type",
)


class Counts(NamedTuple):
    """How much room `parse` needs at most."""

    lines: int
    entries: int


class LibsvmError(ValueError):
    """Text that is not LIBSVM's.

    Attributes
    ----------
    offset : int
        Of the fault, in bytes.
    """

    def __init__(self, reason: str, offset: int) -> None:
        super().__init__(reason)
        self.offset = offset


def count(text: Any) -> Counts:
    """Return how many samples and entries a text has at most, at the speed of memory.

    Parameters
    ----------
    text : bytes-like or ndarray of uint8
    """
    return Counts(*count_libsvm(to_bytes("text", text)))


def parse(
    text: Any,
    labels: NDArray[np.float64],
    ends: NDArray[np.int64],
    columns: NDArray[np.int32],
    values: NDArray[np.float32],
    base: int = 0,
) -> Counts:
    """Parse whole lines into arrays of the caller.

    Parameters
    ----------
    text : bytes-like or ndarray of uint8
        Not trusted.
    labels, ends : ndarray, float64 and int64
        At least ``count(text).lines`` long. Row i has the entries up to ``ends[i]``, counted
        from `base`.
    columns, values : ndarray, int32 and float32
        At least ``count(text).entries`` long. Columns count from 0.
    base : int
        Entries before this text.

    Returns
    -------
    Counts
        How many samples and entries have been written.

    Raises
    ------
    LibsvmError
        With the offset of the first fault.
    """
    data = to_bytes("text", text)
    room = count(data)
    for name, array, dtype, least in (
        ("labels", labels, np.float64, room.lines),
        ("ends", ends, np.int64, room.lines),
        ("columns", columns, np.int32, room.entries),
        ("values", values, np.float32, room.entries),
    ):
        check_array(name, array, (np.dtype(dtype),), writable=True)
        if array.size < least:
            raise ValueError(f"{name} must have room for {least}, got {array.size}")
    rows, entries, offset, fault = parse_libsvm(
        data, operator.index(base), labels, ends, columns, values
    )
    if fault:
        raise LibsvmError(_FAULTS[fault], offset)
    return Counts(rows, entries)


_LABEL, _INDEX, _ORDER, _VALUE, _RANGE = range(1, 6)
_NUMBER = re.compile(rb"[+-]?(?P<digits>[0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?")
_WORD = re.compile(rb"[^ \t\v\f\r]+")


class _Fault(Exception):
    def __init__(self, offset: int, number: int) -> None:
        super().__init__()
        self.offset, self.number = offset, number


def count_libsvm(text: NDArray[np.uint8]) -> tuple[int, int]:
    """Count line ends and colons."""
    data = text.tobytes()
    return data.count(b"\n") + (data[-1:] not in (b"", b"\n")), data.count(b":")


def parse_libsvm(
    text: NDArray[np.uint8],
    base: int,
    labels: NDArray[Any],
    ends: NDArray[Any],
    columns: NDArray[Any],
    values: NDArray[Any],
) -> tuple[int, int, int, int]:
    """Return samples, entries, and where and what the first fault is (0: none)."""
    rows, entries, offset = 0, 0, 0
    try:
        for line in text.tobytes().split(b"\n"):
            words = list(_WORD.finditer(line.partition(b"#")[0]))
            if words:
                labels[rows] = _number(words[0].group(), offset + words[0].start(), _LABEL)
            previous = 0
            for word in words[1:]:
                at = offset + word.start()
                index, value = _entry(word.group(), at, previous)
                columns[entries], values[entries] = index - 1, value
                previous = index
                entries += 1
            if words:
                ends[rows] = base + entries
                rows += 1
            offset += len(line) + 1
    except _Fault as fault:
        return rows, entries, fault.offset, fault.number
    return rows, entries, text.size, 0


def _entry(word: bytes, at: int, previous: int) -> tuple[int, float]:
    digits, colon, rest = word.partition(b":")
    # No more than 15 digits, leading zeros included, are read as an index.
    if not colon or not re.fullmatch(rb"[0-9]{1,15}", digits) or not 1 <= int(digits) < 2**31:
        raise _Fault(at, _INDEX)
    if int(digits) <= previous:
        raise _Fault(at, _ORDER)
    value = _number(rest, at + len(digits) + 1, _VALUE)
    with np.errstate(over="ignore"):
        narrow = np.float32(value)
    if np.isinf(narrow):
        raise _Fault(at + len(digits) + 1, _RANGE)
    return int(digits), float(narrow)


def _number(word: bytes, at: int, fault: int) -> float:
    found = _NUMBER.fullmatch(word)
    if found is None:
        raise _Fault(at, fault)
    value = float(word)
    underflow = value == 0 and found["digits"].strip(b"0.") != b""
    if np.isinf(value) or underflow:
        raise _Fault(at, _RANGE)
    return value
