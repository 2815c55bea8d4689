"""Access to files that never takes an error of the file system for a missing or damaged file.

A soft NFS mount, an evicted Lustre client and an offline BeeGFS target answer with errors while the
files are whole. ``Path.glob`` hides such errors, and from Python 3.14 on ``Path.exists`` does too.

All functions are local. While one waits, the other ranks must be in `waiting_for_files`.
"""

import errno
import logging
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from fnmatch import fnmatchcase
from pathlib import Path
from stat import S_ISDIR, S_ISREG
from typing import TypeVar

from paropt_hpc._util import nfs
from paropt_hpc.errors import FileSystemError
from paropt_hpc.runs import file_waits

_log = logging.getLogger(__name__)
_T = TypeVar("_T")

#: The errors which prove that a path does not lead to the expected file or folder.
MISSING = (FileNotFoundError, NotADirectoryError, IsADirectoryError)
_PASSING = frozenset({
    "EIO", "ESTALE", "ESHUTDOWN", "ETIMEDOUT", "EREMOTEIO", "ECOMM", "ENOLINK", "EAGAIN", "EINTR",
    "EBUSY", "ENOTCONN", "ECONNRESET", "ECONNREFUSED", "ECONNABORTED", "EHOSTDOWN", "EHOSTUNREACH",
    "ENETDOWN", "ENETRESET", "ENETUNREACH",
})  # fmt: skip
_FIRST_PAUSE, _LONGEST_PAUSE = 0.05, 5.0  # seconds between two attempts
_SHARE = 0.95  # of the time for which the other ranks wait, so that they learn the cause


def is_passing(error: BaseException) -> bool:
    """Return whether an error may go away once a file server is back."""
    return isinstance(error, OSError) and errno.errorcode.get(error.errno or 0) in _PASSING


def os_error_of(error: BaseException) -> BaseException | None:
    """Return an OSError itself, or the one for which `retrying` has raised FileSystemError."""
    return error if isinstance(error, OSError) else error.__cause__


def retrying(work: Callable[[], _T], path: Path, action: str = "read") -> _T:
    """Return the result of `work`, and repeat it after errors that may pass.

    `work` opens its files itself, is safe to repeat, and calls no collective. An error that stays,
    such as of permissions or a quota, becomes a FileSystemError at once: "cannot ACTION PATH".
    Others do after as long as the ranks outlast a pause. Errors of `MISSING`, and all that do not
    come from the operating system, are raised as they are.
    """
    waited, pause = 0.0, _FIRST_PAUSE
    while True:
        began = time.monotonic()
        try:
            return work()
        except OSError as error:
            if error.errno is None or isinstance(error, MISSING):
                raise
            fault = f"cannot {action} {path}: {error.strerror}"
            if not is_passing(error):
                raise FileSystemError(f"{fault}; fix that, and start again") from error
            waited += time.monotonic() - began + pause
            if waited > _SHARE * file_waits.MAX_PAUSE:
                remedy = "check the servers of its file system, and start again"
                raise FileSystemError(f"{fault}, for {waited:.0f} s; {remedy}") from error
        if pause == _FIRST_PAUSE:
            _log.warning("paropt: %s; retrying for up to %g s", fault, file_waits.MAX_PAUSE)
        time.sleep(pause)
        pause = min(2 * pause, _LONGEST_PAUSE)
        nfs.refresh(path.parent)  # not the file, which may be one that this process has locked


def status(path: Path) -> os.stat_result | None:
    """Return what `os.stat` does, or None if the path is missing even after `_util.nfs.refresh`."""
    try:
        return retrying(lambda: path.stat() if nfs.exists(path) else None, path)
    except MISSING:
        return None


def exists(path: Path) -> bool:
    """Return whether a path exists."""
    return status(path) is not None


def is_file(path: Path) -> bool:
    """Return whether a path leads to a regular file."""
    return (found := status(path)) is not None and S_ISREG(found.st_mode)


def is_dir(path: Path) -> bool:
    """Return whether a path leads to a folder."""
    return (found := status(path)) is not None and S_ISDIR(found.st_mode)


def make_folder(path: Path, action: str = "write in") -> None:
    """Create a folder and its parents, unless they exist; the errors are those of `retrying`."""
    try:
        retrying(lambda: path.mkdir(parents=True, exist_ok=True), path, action)
    except FileSystemError as error:
        # From Python 3.14 on, `mkdir` takes a folder that answers with an error for a file.
        if not (isinstance(error.__cause__, FileExistsError) and is_dir(path)):
            raise


def listing(folder: Path, pattern: str = "*") -> list[Path]:
    """Return the entries whose names match a pattern, sorted; none if there is no such folder."""
    nfs.refresh(folder)
    try:
        entries = retrying(lambda: list(folder.iterdir()), folder)
    except MISSING:
        return []
    return sorted(entry for entry in entries if fnmatchcase(entry.name, pattern))


def read_if_exists(path: Path) -> bytes | None:
    """Return the content of a file; None if there is no such file."""
    try:
        return retrying(path.read_bytes, path)
    except MISSING:
        return None


@contextmanager
def raising_os_errors() -> Iterator[None]:
    """Raise the OSError for which `zipfile` raises BadZipFile, or PyTorch a RuntimeError."""
    earlier = sys.exception()
    try:
        yield
    except Exception as error:
        cause: BaseException | None = error
        while cause is not None and cause is not earlier:
            if isinstance(cause, OSError) and cause.errno:
                raise cause from None
            cause = cause.__context__
        raise
