"""Subfolders that take a checkpoint out of the rotation. Each opens like the folder itself."""

import os
import re
import shutil
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

from paropt_hpc.errors import FileSystemError
from paropt_hpc.runs import checkpoint_entries, file_errors, file_marks, files
from paropt_hpc.runs.run_identity import TORCH_MANIFEST

OTHER_RUN = "other-run"  # has the latest checkpoint of another run
_LASTING = re.compile(r"kept-step-(\d{8,})(?:-(\d+))?")
_UNFINISHED = re.compile(rf"\.({_LASTING.pattern}|{OTHER_RUN})-[0-9a-f]{{32}}")
_EARLIER_OF_PYTORCH = re.compile(r"periodic-sync-[0-9a-f]{32}/rank\d+\.pt")


class FoundCheckpoint(NamedTuple):
    """A checkpoint of any format in a folder."""

    step: int
    writer: Any  # as `run_identity.hashed` has returned it
    manifest: str  # the path, within the folder, of a file that no other checkpoint has
    entries: list[str]  # the names in the folder that it consists of, the main one first
    seconds: float  # that reading it may take
    source: Any  # what its reader needs


def lasting_subfolder(folder: Path, found: FoundCheckpoint) -> str:
    """Return the subfolder in which a checkpoint stays for good: a free one, unless it has it."""
    first = name = f"kept-step-{found.step:08d}"
    numbers = count(2)
    while file_errors.exists(folder / name) and not _has(folder, name, found):
        name = f"{first}-{next(numbers)}"
    return name


def place_of_other_run(folder: Path, found: FoundCheckpoint) -> str:
    """Return `OTHER_RUN`, unless that has files of the user, or a run has worked in it."""
    place = folder / OTHER_RUN
    is_ours = file_errors.is_dir(place) and all(map(_is_replaceable, file_errors.listing(place)))
    is_free = (is_ours or not file_errors.exists(place)) and not files.is_link(place)
    return OTHER_RUN if is_free else lasting_subfolder(folder, found)


def is_lasting(folder: Path, step: int) -> bool:
    """Return whether a run works in the very subfolder that keeps this step for good."""
    match = _LASTING.fullmatch(folder.resolve().name)
    return bool(match and int(match[1]) == step)


def mention(folder: Path) -> str:
    """Return the end of a line that names the newest lasting subfolder; empty without one."""
    kept = [match for one in file_errors.listing(folder) if (match := _LASTING.fullmatch(one.name))]
    if not kept:
        return ""
    newest = max(kept, key=lambda match: (int(match[1]), int(match[2] or 1)))
    others = f" or of {len(kept) - 1} older kept-step folder(s)" if kept[1:] else ""
    return (
        f"; to go back to the earlier ranks' states, resume a copy of {folder / newest[0]}{others}"
    )


def keep(folder: Path, found: FoundCheckpoint, subfolder: str) -> None:
    """Make a checkpoint the content of a subfolder, unless it is already; it also stays."""
    try:
        file_errors.retrying(partial(_keep, folder, found, subfolder), folder / subfolder, "write")
    except (OSError, FileSystemError) as error:
        raise FileSystemError(
            f"cannot keep the earlier checkpoint in {folder / subfolder}: "
            f"{error.__cause__ or error}; make room there, or use another folder"
        ) from None


def remove_unfinished(folder: Path) -> None:
    """Remove what a kill amid `keep` has left; only the folder's writer may call it."""
    for one in file_errors.listing(folder):
        if _UNFINISHED.fullmatch(one.name):
            shutil.rmtree(one, ignore_errors=True)


def _keep(folder: Path, found: FoundCheckpoint, subfolder: str) -> None:
    if _has(folder, subfolder, found):
        return
    temporary = folder / f".{subfolder}-{uuid4().hex}"
    try:
        (temporary / "new").mkdir(parents=True)
        for name in found.entries:
            if file_errors.exists(folder / name):  # each node's disk may have a part
                _link(folder / name, temporary / "new" / name)
        if subfolder == OTHER_RUN and file_errors.exists(folder / subfolder):
            (folder / subfolder).rename(temporary / "old")
        (temporary / "new").rename(folder / subfolder)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _has(folder: Path, subfolder: str, found: FoundCheckpoint) -> bool:
    kept = file_errors.read_if_exists(folder / subfolder / found.manifest)
    return kept is not None and kept == file_errors.read_if_exists(folder / found.manifest)


def _is_replaceable(path: Path) -> bool:
    if path.name == TORCH_MANIFEST:
        return b'"version":' in (file_errors.read_if_exists(path) or b"")
    if "step-" in path.name:
        return checkpoint_entries.has_only_ours(path)
    names = [f"{path.name}/{one.name}" for one in file_errors.listing(path)]
    return all(map(_EARLIER_OF_PYTORCH.fullmatch, names)) if names else file_marks.is_frozen(path)


def _link(source: Path, target: Path) -> None:
    if file_errors.is_dir(source):
        target.mkdir()
        for one in file_errors.listing(source):
            _link(one, target / one.name)
        return
    try:
        os.link(source.resolve(), target)
    except OSError as error:
        if file_errors.is_passing(error):
            raise
        shutil.copyfile(source, target)  # not every file system has hard links
