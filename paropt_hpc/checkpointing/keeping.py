"""Subfolders that take a checkpoint out of the rotation. Each opens like the folder itself."""

import os
import re
import shutil
from collections.abc import Iterable
from itertools import count
from pathlib import Path
from uuid import uuid4

from paropt_hpc.errors import DataError

OTHER_RUN = "other-run"  # has the latest checkpoint of another run
_LASTING = re.compile(r"kept-step-(\d{8,})(?:-(\d+))?")
_UNFINISHED = re.compile(rf"\.({_LASTING.pattern}|{OTHER_RUN})-[0-9a-f]{{32}}")


def lasting_subfolder(folder: Path, step: int, manifest: str) -> str:
    """Return the name of the subfolder in which a checkpoint stays for good.

    It is free, unless it has this very checkpoint, whose manifest has that path within `folder`.
    """
    first = name = f"kept-step-{step:08d}"
    numbers = count(2)
    while (folder / name).exists() and not _are_equal(folder / manifest, folder / name / manifest):
        name = f"{first}-{next(numbers)}"
    return name


def is_lasting(folder: Path, step: int) -> bool:
    """Return whether a run works in the very subfolder that keeps this step for good."""
    match = _LASTING.fullmatch(folder.resolve().name)
    return bool(match and int(match[1]) == step)


def mention(folder: Path) -> str:
    """Return the end of a line that names the newest lasting subfolder; empty without one."""
    kept = [match for one in folder.glob("kept-*") if (match := _LASTING.fullmatch(one.name))]
    if not kept:
        return ""
    newest = max(kept, key=lambda match: (int(match[1]), int(match[2] or 1)))
    others = f" or of {len(kept) - 1} older kept-step folder(s)" if kept[1:] else ""
    return (
        f"; to go back to the earlier ranks' states, resume a copy of {folder / newest[0]}{others}"
    )


def keep_for_good(folder: Path, names: Iterable[str], step: int, manifest: str) -> None:
    """Put these entries of `folder` into their `lasting_subfolder`; they also stay."""
    subfolder = lasting_subfolder(folder, step, manifest)
    if not (folder / subfolder).exists():
        keep(folder, names, subfolder)


def keep(folder: Path, names: Iterable[str], subfolder: str) -> None:
    """Make these entries of `folder` the content of a subfolder; they also stay."""
    temporary = folder / f".{subfolder}-{uuid4().hex}"
    try:
        (temporary / "new").mkdir(parents=True)
        for name in names:
            if (folder / name).is_dir():
                shutil.copytree(folder / name, temporary / "new" / name, copy_function=_link)
            else:
                _link(folder / name, temporary / "new" / name)
        if (folder / subfolder).exists():
            (folder / subfolder).rename(temporary / "old")
        (temporary / "new").rename(folder / subfolder)
    except OSError as error:
        raise DataError(
            f"cannot keep the earlier checkpoint in {folder / subfolder}: {error}; make room "
            "there, or use another folder"
        ) from None
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def remove_unfinished(folder: Path) -> None:
    """Remove what a kill amid `keep` has left; only the folder's writer may call it."""
    for one in folder.glob(".*"):
        if _UNFINISHED.fullmatch(one.name):
            shutil.rmtree(one, ignore_errors=True)


def _are_equal(one: Path, other: Path) -> bool:
    try:
        return one.read_bytes() == other.read_bytes()
    except OSError:
        return False


def _link(source: str | Path, target: str | Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # not every file system has hard links
        shutil.copyfile(source, target)
