"""A table that is too large to hold as bytes, text and cells at once, and is read in blocks."""

import io
import os
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeAlias, TypeVar

from paropt_hpc.errors import DataError
from paropt_hpc.runs.file_errors import retrying

BLOCK = 1 << 20  # bytes
_OVERLAP = 1 << 12  # bytes; no name or choice is longer


_T = TypeVar("_T")


def on_table(work: Callable[[], _T], path: Path, action: str = "read the evaluations in") -> _T:
    """Return `retrying` of some work on a table; a missing file is a DataError too."""
    try:
        return retrying(work, path, action)
    except OSError as error:
        raise DataError(f"cannot {action} {path}: {error.strerror}") from None


class LargeFile:
    """The content that a file has when it is opened, though others append to it or replace it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self._descriptor)
        self._size = os.fstat(self._descriptor).st_size

    def __len__(self) -> int:
        return self._size

    def __contains__(self, word: bytes) -> bool:
        return any(word in self.read(at, BLOCK + _OVERLAP) for at in range(0, self._size, BLOCK))

    def read(self, start: int, count: int) -> bytes:
        """Return a part; raises DataError."""
        count = max(0, min(count, self._size - start))
        return on_table(lambda: os.pread(self._descriptor, count, start), self._path)


Content: TypeAlias = bytes | LargeFile


def start_of(content: Content) -> bytes:
    """Return at least the first block."""
    return content if isinstance(content, bytes) else content.read(0, BLOCK)


def lines_of(content: LargeFile, encoding: str, errors: str) -> Iterator[str]:
    """Return the lines with their ends; reading them raises DataError or UnicodeDecodeError."""
    return io.TextIOWrapper(io.BufferedReader(_Stream(content), BLOCK), encoding, errors, "")


class _Stream(io.RawIOBase):
    """Has its own position, so that several may read one file at a time."""

    def __init__(self, content: LargeFile) -> None:
        self._content, self._position = content, 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        block = self._content.read(self._position, len(buffer))
        buffer[: len(block)] = block
        self._position += len(block)
        return len(block)
