"""Atomic file writes, which all files of the package use, and appending of whole lines."""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from stat import S_ISLNK
from typing import BinaryIO
from uuid import uuid4

from paropt_hpc.errors import ConfigError, FileSystemError
from paropt_hpc.runs.file_errors import MISSING, is_dir, os_error_of, retrying


@contextmanager
def replacing(path: Path) -> Iterator[BinaryIO]:
    """Open a binary file that replaces `path` when the block ends without an exception.

    It is written beside `path`, flushed to the disk and renamed. So after a crash, a full disk or
    a kill there is the old file or the new one, never a part. Concurrent writers do not disturb
    each other: the last one wins. If it cannot be written, DataError is raised.
    """
    with _reporting(path), _replacing(path) as file:
        yield file


def replace_file(path: Path, write: Callable[[BinaryIO], object]) -> None:
    """Do what `replacing` does, and call `write` again after an error that may pass."""

    def attempt() -> None:
        with _replacing(path) as file:
            write(file)

    with _reporting(path):
        retrying(attempt, path, "write")


def write_atomically(path: Path, text: str) -> None:
    """Replace a file by one with this text, UTF-8; see :func:`replacing`."""
    replace_file(path, lambda file: file.write(text.encode()))


def append(path: Path, text: str) -> None:
    """Append whole lines to a file with no other writer; after a DataError it may have a part."""
    content = text.encode()
    end: int | None = None

    def attempt() -> None:
        nonlocal end
        with path.open("ab", buffering=0) as file:
            if end is None:
                end = file.tell()
            else:  # the failed attempt may have written some of it
                file.truncate(end)
            if file.write(content) < len(content):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with _reporting(path):
        retrying(attempt, path, "write")


def remove(path: Path) -> None:
    """Remove a file if it exists."""
    retrying(lambda: path.unlink(missing_ok=True), path, "remove")


def is_link(path: Path) -> bool:
    """Return whether a path is a symbolic link; `Path.is_symlink` hides errors."""
    try:
        return S_ISLNK(retrying(path.lstat, path).st_mode)
    except MISSING:
        return False


@contextmanager
def writing_into(folder: Path) -> Iterator[None]:
    """Create a folder; raise `ConfigError` if that fails, or a write in the block."""
    try:
        if not is_dir(folder):  # which waits for a file system that answers with errors
            folder.mkdir(parents=True, exist_ok=True)
        yield
    except OSError as error:
        raise ConfigError(
            f"cannot write into {folder}: {error.strerror}; name another folder"
        ) from None


@contextmanager
def _replacing(path: Path) -> Iterator[BinaryIO]:
    temporary = path.with_name(f".{path.name}-{uuid4().hex}.tmp")
    try:
        with temporary.open("xb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        with suppress(OSError):  # it would hide the cause
            temporary.unlink()
        raise


@contextmanager
def _reporting(path: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, FileSystemError) as error:
        if not isinstance(cause := os_error_of(error), OSError):
            raise
        raise FileSystemError(
            f"cannot write {path}: {cause.strerror}; what was there before is unchanged"
        ) from None
