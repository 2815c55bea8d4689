"""What one start of a job tells the next, and whether another start would get any further.

Signs of no progress are reasons for a warning, and not for ending the job: only the program knows
where it saves.
"""

import contextlib
import json
import logging
import os
import time
import zlib
from collections.abc import Sequence
from pathlib import Path

from paropt_hpc._util import nfs
from paropt_hpc.cluster.supervisor import decisions
from paropt_hpc.cluster.supervisor.decisions import LAST_MOMENT, Ending, ZeroExit
from paropt_hpc.errors import DataError, StoppedError
from paropt_hpc.runs import replacing

_log = logging.getLogger(__name__)
_SAME_END = (
    "three starts have ended with status 0 at the same point, whenever their signal came; if that "
    "was its real end, raise --time, or give paropt run --result or --once"
)

_PATIENCE = 1  # seconds for the search of a folder; the time limit may be near


def notes_path(folder: Path, job: str, command: Sequence[str]) -> Path:
    """Return the file for one command of a job; a batch script may run several."""
    return folder / f".paropt-{job}-{zlib.crc32(json.dumps([*command]).encode()):08x}.json"


class RestartState:
    """The notes in a file. Losing them costs a further start of the program, and no result."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.status: int | None = None  # of a program that has ended under a standby, or late
        self.zero_exits: list[ZeroExit] = []
        self.saves: list[ZeroExit] = []  # those whose end has followed the signal
        self.too_late: int | None = None  # the last restart that had no time for the program
        nfs.refresh(path)  # the last start may have had other nodes
        with contextlib.suppress(OSError, ValueError, TypeError, LookupError):
            stored = json.loads(path.read_bytes())
            self.zero_exits = [ZeroExit(*map(float, one)) for one in stored["zero_exits"]]
            self.status = None if stored["status"] is None else int(stored["status"])
            self.saves = [ZeroExit(*map(float, one)) for one in stored["saves"]]
            self.too_late = None if stored["too_late"] is None else int(stored["too_late"])

    @property
    def nodes_path(self) -> Path:
        """The file in which the program may ask for a fixed number of nodes."""
        return self.path.with_suffix(".nodes")

    def save(self) -> None:
        """Write the notes."""
        names = "status", "zero_exits", "saves", "too_late"
        text = json.dumps({name: getattr(self, name) for name in names})
        try:
            with replacing(self.path) as file:  # no retries, which could outlast the time limit
                file.write(text.encode())
        except DataError as error:
            _log.warning("%s", error)

    def remove(self) -> None:
        """Forget the notes, and delete the file."""
        self.status, self.zero_exits = None, []
        self.saves = []
        self.too_late = None
        for path in self.path, self.nodes_path:
            with contextlib.suppress(OSError):
                path.unlink()


class RestartHistory:
    """The notes, as the start after so many `restarts` reads and extends them."""

    def __init__(self, notes: RestartState, restarts: int) -> None:
        self._notes = notes
        self._restarts = restarts
        self._is_late_again = False
        self._is_trial = False

    def why_give_up(self) -> str:
        """Return why the program should not start again; empty if it may."""
        if self._is_late_again:
            return (
                "two starts in a row were too late to begin it; raise --time, lower "
                "--signal-before, or shorten what the script does before paropt run"
            )
        exits = self._notes.zero_exits
        # One that ends in time may be saving after an epoch, which no timing tells from its end.
        if decisions.ends_by_itself(exits) and exits[-1].ended <= LAST_MOMENT:
            return f"it is not run again: {_SAME_END}"
        return ""

    def note_late_start(self) -> None:
        """Count a start that has no time for the program."""
        self._is_late_again = self._notes.too_late == self._restarts - 1
        self._notes.too_late = self._restarts
        self._notes.save()

    def note_trial(self) -> None:
        """Use up the job's one trial in advance, since this process may be killed in it."""
        self._is_trial = True
        self._notes.zero_exits.append(ZeroExit(0, 0))
        self._notes.save()

    def note_disturbance(self) -> None:
        """Give back a trial that something other than the time limit has ended."""
        if self._is_trial:
            self._notes.zero_exits.pop()
            self._notes.save()

    def note_zero_exit(self, new: ZeroExit) -> None:
        """Remember a start that has either saved or finished."""
        notes = self._notes
        earlier = notes.zero_exits[:-1] if self._is_trial else notes.zero_exits
        notes.zero_exits, notes.saves = decisions.classify_exit(
            new, earlier, notes.saves, self._restarts
        )
        notes.save()
        if decisions.ends_by_itself(notes.zero_exits) and not self.why_give_up():
            _log.warning("the program may have finished already: %s", _SAME_END)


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
        nfs.refresh(file)
        if file.lstat().st_ctime >= since:
            return False
    return True
