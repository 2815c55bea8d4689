"""Atomic file writes, which all files of the package use, and appending of whole lines."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO
from uuid import uuid4

from paropt_hpc.errors import ConfigError, DataError

__all__ = ["append", "replacing", "write_atomically"]


@contextmanager
def replacing(path: Path) -> Iterator[BinaryIO]:
    """Open a binary file that replaces `path` when the block ends without an exception.

    It is written beside `path`, flushed to the disk and renamed. So after a crash, a full disk or
    a kill there is the old file or the new one, never a part. Concurrent writers do not disturb
    each other: the last one wins.

    Raises
    ------
    DataError
        The file cannot be written, for instance because the disk is full; `path` is unchanged.
    """
    temporary = path.with_name(f".{path.name}-{uuid4().hex}.tmp")
    try:
        with temporary.open("xb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException as error:
        temporary.unlink(missing_ok=True)
        if isinstance(error, OSError):
            raise _fault(path, error) from None
        raise


def write_atomically(path: Path, text: str) -> None:
    """Replace a file by one with this text, UTF-8; see :func:`replacing`."""
    with replacing(path) as file:
        file.write(text.encode())


def append(path: Path, text: str) -> None:
    """Append whole lines to a file, by a single write.

    Raises
    ------
    DataError
        The text cannot be written; the file may contain a part of it.
    """
    content = text.encode()
    try:
        with path.open("ab", buffering=0) as file:
            if file.write(content) < len(content):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    except OSError as error:
        raise _fault(path, error) from None


@contextmanager
def writing_into(folder: Path) -> Iterator[None]:
    """Create a folder; raise `ConfigError` if that fails, or a write in the block."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        yield
    except OSError as error:
        raise ConfigError(
            f"cannot write into {folder}: {error.strerror}; name another folder"
        ) from None


def _fault(path: Path, error: OSError) -> DataError:
    return DataError(f"cannot write {path}: {error.strerror}; what was there before is unchanged")
