"""How the ranks have ended: a hidden folder beside the log, in which `rank_wrapper` notes it.

The status of srun cannot tell. It is the highest of all ranks, those that srun has killed included,
and a rank that has stopped must show it 0, or srun would kill those that are still saving.
"""

import contextlib
import glob
import logging
import math
import os
import shutil
import signal
import tempfile
import time
from pathlib import Path
from typing import Self

from paropt_hpc.cluster.supervisor import rank_wrapper
from paropt_hpc.errors import StoppedError
from paropt_hpc.runs import startup_markers

_log = logging.getLogger(__name__)

_ABORTED = "aborted"  # `comm.core.finalize.abort` and `job_steps` make this link
_POLL = 2  # seconds between two questions to the file server


class ExitRecords:
    """The folder for one run of the program; a context manager.

    It is named after the file of the command's `notes`, and after the `owner`: the start of the job
    and the supervising node. Folders of other owners are removed: their supervisors were killed.
    """

    def __init__(self, notes: Path, owner: str) -> None:
        self._due = time.monotonic() + _POLL
        self._holds = False
        prefix = f"{notes.stem}-{owner}-"
        try:
            for old in notes.parent.glob(f"{glob.escape(notes.stem)}-*"):
                if not old.name.startswith(prefix):
                    shutil.rmtree(old, ignore_errors=True)
            self.folder = tempfile.mkdtemp(prefix=prefix, dir=notes.parent)
        except OSError as error:
            self.folder = os.devnull
            _log.warning(
                "cannot write in %s (%s), so the first rank that stops ends the others; "
                "let the job write its log to a folder of yours",
                notes.parent,
                error.strerror,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self.folder != os.devnull:
            shutil.rmtree(self.folder, ignore_errors=True)

    @property
    def variables(self) -> dict[str, str]:
        """The variables by which the program finds the folder."""
        return {
            "PAROPT_ABORT_RECORD": str(Path(self.folder, _ABORTED)),
            startup_markers.VARIABLE: self.folder,
        }

    def status(self, of_srun: int) -> int:
        """Return the status of the program: that of the rank that was first to end unasked."""
        status = self._read(rank_wrapper.OWN) or of_srun or self._read(rank_wrapper.STOPPED) or 0
        return (self._read(_ABORTED) or status) if status == 128 + signal.SIGKILL else status

    def hold(self, number: int) -> None:
        """Let the tasks keep a signal from the program, until `release`."""
        self._write(rank_wrapper.HOLD, number)
        self._holds = True

    def release(self) -> None:
        """Let the tasks pass all signals on, also one that they have kept."""
        self._holds = False
        with contextlib.suppress(OSError):
            Path(self.folder, rank_wrapper.HOLD).unlink()

    def is_holding(self) -> bool:
        """Return whether a task keeps a signal back."""
        return self._holds and self._read(rank_wrapper.HELD) is not None

    def announce(self, number: int) -> None:
        """Tell the tasks that a signal comes twice, from us and from Slurm."""
        self._write(rank_wrapper.AHEAD, number)

    def signal_time(self, number: int) -> float:
        """Return when the signal of ``#SBATCH --signal`` first reached a rank; 0 if it has not."""
        return (self._read(rank_wrapper.SIGNALLED.format(number)) or 0) / 1000

    def is_caught(self) -> bool:
        """Return whether a rank has caught a signal."""
        return self._read(rank_wrapper.CAUGHT) is not None

    def is_starting(self) -> bool:
        """Return whether the program has a Checkpointer, whose first step no rank has reached."""
        has_checkpointer = self._read(startup_markers.STARTING) is not None
        return has_checkpointer and self._read(startup_markers.STARTED) is None

    def is_unasked(self) -> bool:
        """Return whether a rank has stopped with status 75 without a signal."""
        return self._read(rank_wrapper.OWN) == StoppedError.status

    def has_just_left(self) -> bool:
        """Return True once, when the first rank has stopped; it may be asked often."""
        if time.monotonic() < self._due:
            return False
        has_left = self._read(rank_wrapper.LEFT) is not None
        self._due = math.inf if has_left else time.monotonic() + _POLL
        return has_left

    def _write(self, name: str, value: int) -> None:
        with contextlib.suppress(OSError):
            Path(self.folder, name).symlink_to(f"{value:d}")

    def _read(self, name: str) -> int | None:
        with contextlib.suppress(OSError, ValueError):
            os.scandir(self.folder).close()  # NFS then forgets that the name was missing
            return int(Path(self.folder, name).readlink().name)
        return None
