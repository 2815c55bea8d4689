"""The checkpoints among the entries of a folder, and their removal; all is local.

A name proves nothing, since users and other libraries also write folders such as ``step-00000100``.
So a removal takes only the files that a manifest lists or that have our mark, and follows no link.
"""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4
from zipfile import is_zipfile

from paropt_hpc.errors import FileSystemError
from paropt_hpc.runs import file_marks, files
from paropt_hpc.runs.file_errors import MISSING, is_dir, is_file, listing, read_if_exists, retrying
from paropt_hpc.runs.overwrite_check import head

MANIFEST = "manifest.json"
OLD = ".old"  # marks a checkpoint that is being replaced
_NAME = r"step-(\d{8,})(?:\.(\d+))?(\.old)?"
_UNFINISHED = r"step-\d{8,}(-[0-9a-f]{32})?\.tmp"
_UNFINISHED_MANIFEST = re.compile(rf"\.{MANIFEST}-[0-9a-f]{{32}}\.tmp")
_PART = re.compile(r"(rank|island)-\d{5,}\.(npz|pt)")
_ZIP = b"PK\3\4"


class Entry(NamedTuple):
    """A checkpoint, whole or not. The newest sorts last."""

    step: int
    copy: int  # tells several of one step apart
    is_current: bool
    path: Path


def named(folder: Path, prefix: str = "") -> list[Entry]:
    """Return all that has the name of a checkpoint, by a single request."""
    matches = ((one, re.fullmatch(prefix + _NAME, one.name)) for one in listing(folder))
    return sorted(Entry(int(m[1]), int(m[2] or 0), not m[3], one) for one, m in matches if m)


def entries(folder: Path, prefix: str = "") -> list[Entry]:
    """Return our checkpoints."""
    return [one for one in named(folder, prefix) if _is_ours(one.path)]


def manifest_of(checkpoint: Path) -> dict[str, Any] | None:
    """Return the manifest as it is stored; None if it is missing, damaged or not ours."""
    content = read_if_exists(checkpoint / MANIFEST) or b""  # its error is a ValueError too
    try:
        stored = json.loads(content)
    except (ValueError, RecursionError):
        return None
    match stored:
        case {"step": int(), "position": dict(), "files": dict()}:
            return dict(stored)
    return None


def has_only_ours(checkpoint: Path) -> bool:
    """Return whether `remove` would leave nothing of a checkpoint."""
    return is_dir(checkpoint) and len(_own_files(checkpoint)) == len(_content(checkpoint))


def new_entry(folder: Path, prefix: str, step: int, *, may_replace: bool) -> Entry:
    """Return the place for a checkpoint: a free one, or that of our own earlier copy."""
    taken = [one for one in named(folder, prefix) if one.step == step]
    if may_replace:
        blocked = {one.copy for one in taken if not has_only_ours(one.path)}
        copy = next(number for number in count() if number not in blocked)
    else:
        copy = max((one.copy + 1 for one in taken), default=0)
    return Entry(step, copy, True, folder / f"{prefix}step-{step:08d}{f'.{copy}' * bool(copy)}")


def unfinished_place(folder: Path, prefix: str, step: int) -> Path:
    """Return a new name under which a checkpoint is written.

    A client of NFS remembers where a name has led, even after another has renamed the folder. So a
    name that is used twice could lead into a finished checkpoint.
    """
    return folder / f".{prefix}step-{step:08d}-{uuid4().hex}.tmp"


def is_empty(checkpoint: Path) -> bool:
    """Return whether it has no files, so that only its name speaks for it."""
    return not _content(checkpoint)


def remove(checkpoint: Path) -> None:
    """Remove our files, and the folder if that empties it; of a link, only the link."""
    _remove(checkpoint, _own_files)


def remove_unfinished(folder: Path, prefix: str = "") -> None:
    """Remove what a crash has left; only the holder of the lock may call it."""
    for path in listing(folder):
        if not (match := re.fullmatch(rf"\.{prefix}{_UNFINISHED}", path.name)):
            continue
        own = _begun_files if match[1] else _own_files  # users may also have the short name
        with suppress(OSError, FileSystemError):
            if is_dir(path) and len(own(path)) == len(_content(path)):
                # If its writer is still alive, that must not commit half of it.
                _remove(path.replace(unfinished_place(folder, prefix, 0)), _begun_files)
            elif own(path):
                _remove(path, own)


def rename(source: Path, target: Path) -> None:
    """Rename a folder. An attempt that has ended with an error may yet have reached the server."""
    attempts = count()

    def attempt() -> None:
        is_repeated = next(attempts)
        try:
            source.replace(target)
        except FileNotFoundError:
            if not (is_repeated and is_dir(target)):
                raise

    retrying(attempt, target, "write")


def _content(checkpoint: Path) -> list[Path]:
    """NFS renames a file that is removed while it is open."""
    return [one for one in listing(checkpoint) if not one.name.startswith(".nfs")]


def _remove(checkpoint: Path, own_files: Callable[[Path], list[Path]]) -> None:
    if files.is_link(checkpoint):
        files.remove(checkpoint)
        return
    # The manifest goes last, since it tells which files are ours.
    for path in sorted(own_files(checkpoint), key=lambda one: one.name == MANIFEST):
        files.remove(path)
    with suppress(FileSystemError, *MISSING):
        retrying(checkpoint.rmdir, checkpoint, "remove")


def _is_ours(checkpoint: Path) -> bool:
    """Take an empty one for damaged: a purge of scratch space leaves only folders."""
    if manifest_of(checkpoint) is not None:
        return True
    content = _content(checkpoint)
    return any(map(file_marks.is_part, content)) if content else is_dir(checkpoint)


def _own_files(checkpoint: Path) -> list[Path]:
    content = _content(checkpoint)
    if manifest := manifest_of(checkpoint):
        return [one for one in content if one.name == MANIFEST or one.name in manifest["files"]]
    marked = list(filter(file_marks.is_part, content))
    is_damaged = marked and _begins(checkpoint / MANIFEST, b'{\n "version"')
    return [*marked, checkpoint / MANIFEST] if is_damaged else marked


def _begun_files(unfinished: Path) -> list[Path]:
    """Return our files in a folder with a random name, also those that are cut off."""
    whole = _own_files(unfinished)
    return [
        one
        for one in _content(unfinished)
        if one in whole
        or _UNFINISHED_MANIFEST.fullmatch(one.name)
        or (_PART.fullmatch(one.name) and _begins(one, _ZIP) and not is_zipfile(one))
    ]


def _begins(path: Path, start: bytes) -> bool:
    """Return whether a file begins with these bytes, or ends amid them."""
    return is_file(path) and start.startswith(head(path)[: len(start)])
