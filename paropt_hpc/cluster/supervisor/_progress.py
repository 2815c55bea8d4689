"""Signs that a job is requeued without getting further.

They are reasons for a warning, and not for ending the job: only the program knows where it saves.
"""

import contextlib
import os
import time
from pathlib import Path

from paropt_hpc import _nfs
from paropt_hpc.cluster.supervisor.decisions import Ending
from paropt_hpc.errors import StoppedError

_PATIENCE = 1  # seconds for the search of a folder; the time limit may be near


def why_unsaved(ending: Ending) -> str:
    """Return why a stop has certainly saved nothing; empty if it may have."""
    has_failed = ending.interrupted and ending.status not in (0, StoppedError.status)
    if ending.starting and has_failed:  # behind torchrun it does not count as killed
        return (
            "the program was stopped before its first step had ended, and has saved nothing at "
            "this stop; if each start takes that long, it makes no progress: raise --time"
        )
    if ending.killed:
        return (
            "the signal has killed the program, which has saved nothing at this stop: without an "
            "earlier checkpoint it makes no progress; if it was stopped before its first step had "
            "ended, raise --time, and otherwise let it save after SIGTERM"
        )
    return ""


def why_no_progress(ending: Ending, begun: float, log: str) -> str:
    """Return why a program that has run since `begun` may have saved nothing; empty otherwise."""
    if reason := why_unsaved(ending):
        return reason
    remedy = "if each start repeats the same work, cancel the job, and let the program save"
    with contextlib.suppress(OSError):
        if _is_unchanged(folder := Path.cwd(), begun, log):
            return (
                f"the program has changed no file in {folder}: unless its checkpoint is elsewhere, "
                f"it makes no progress; {remedy} and resume"
            )
    return ""


def _is_unchanged(folder: Path, since: float, log: str) -> bool:
    """Return whether nothing but the log was written below a folder; False if it is too large."""
    deadline = time.monotonic() + _PATIENCE
    logs = {Path(name).resolve() for name in (log, "/proc/self/fd/1", "/proc/self/fd/2")}
    old = []
    for parent, folders, files in os.walk(folder):
        # A link may lead to the checkpoints, on another file system.
        if time.monotonic() > deadline or any(Path(parent, one).is_symlink() for one in folders):
            return False
        for file in (Path(parent, name) for name in files):
            if time.monotonic() > deadline:
                return False
            is_ours = file in logs or "/.paropt-" in str(file) or file.suffix == ".pyc"
            if not is_ours and file.lstat().st_ctime >= since:
                return False
            if not is_ours:
                old.append(file)
    for file in old:  # another node may just have written one in place
        if time.monotonic() > deadline:
            break  # a minute ago, none had changed
        _nfs.refresh(file)
        if file.lstat().st_ctime >= since:
            return False
    return True
