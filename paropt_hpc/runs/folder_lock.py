"""A lock that lets only one job use a run folder."""

import errno
import fcntl
import logging
import os
import platform
import re
import time
import warnings
import weakref
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self

from paropt_hpc import _nfs, launchers
from paropt_hpc._inherited import hosts_in
from paropt_hpc._stopwatch import Stopwatch
from paropt_hpc.errors import ConfigError

__all__ = ["FolderLock"]

_log = logging.getLogger(__name__)

# How schedulers name a job.
_JOBS = {"SLURM_JOB_ID": "Slurm job", "PBS_JOBID": "PBS job", "LSB_JOBID": "LSF job"}
_BUSY = (errno.EACCES, errno.EAGAIN)
# A requeued job still finds the lock of its previous run until the file server has noticed that
# the old node is gone.
_SAME_JOB_S = 120.0
_MAX_BYTES = 1000  # of a lock's file
SHARED_BY_GROUPS = (
    "use another folder: groups of ranks in one job need a folder each, and those of a "
    "Checkpointer share one only if one of its Averagers spans them all"
)
ONE_FOLDER_EACH = (
    "give each job a folder of its own, in a job array with $SLURM_ARRAY_TASK_ID in its name"
)


class HeldByEarlierStart(ConfigError):
    """The lock is still that of a start of this job which has ended."""


class _Holder(NamedTuple):
    """The lines of a lock's file."""

    owner: str = ""  # job and host
    launch: str = ""
    restarts: str = ""  # of a Slurm job
    node: str = ""  # as Slurm calls it

    @classmethod
    def this(cls) -> Self:
        return cls(
            f"{_job()} on host {platform.node()}",
            _launch(),
            str(_restarts()),
            os.environ.get("SLURMD_NODENAME", ""),
        )

    @classmethod
    def read(cls, path: Path) -> Self:
        """Open the file anew, which makes NFS ask its server."""
        with suppress(OSError), path.open("rb") as file:
            return cls.parse(file.read(_MAX_BYTES))
        return cls()

    @classmethod
    def parse(cls, content: bytes) -> Self:
        lines = content.decode(errors="replace").strip().split("\n")
        return cls(*lines[: len(cls._fields)])

    def is_of(self, job: str) -> bool:
        return self.owner.startswith(f"{job} ")

    def has_ended(self) -> bool:
        """Return whether the job has been requeued since, or has lost the holder's node."""
        restarts = self.restarts
        if not restarts and (step := re.match(r"step \d+ (\d+) ", self.launch)):
            restarts = step[1]  # all that releases up to 0.14.0 have noted
        if restarts.isdecimal() and int(restarts) < _restarts():
            return True
        nodes = hosts_in(os.environ.get("SLURM_JOB_NODELIST", ""))
        return bool(self.node and nodes and self.node not in nodes)

    def is_earlier_start(self) -> bool:
        return self.is_of(_job()) and self.has_ended()


class _Held:
    """A lock that this process has taken.

    Closing any descriptor of its file would release it, so nothing here opens that file.
    """

    def __init__(self, path: Path, descriptor: int) -> None:
        self.path = path.absolute()
        self.pid = os.getpid()  # a fork inherits the descriptor, but not the lock
        self.is_shared = False  # whether another job has ever taken it too
        self._descriptor = descriptor
        self.sign()

    def sign(self) -> None:
        """Write the names of this host and job."""
        self._text = "\n".join(_Holder.this()).encode()
        os.truncate(self._descriptor, 0)
        os.pwrite(self._descriptor, self._text, 0)
        with suppress(OSError):  # the lock holds even if others cannot read its owner
            os.fsync(self._descriptor)

    def is_on(self, path: Path) -> bool:
        """Return whether a path leads to the locked file."""
        with suppress(OSError):
            return os.path.samestat(path.stat(), os.fstat(self._descriptor))
        return False

    def rival(self) -> str:
        """Return the job that has taken the folder since `sign`; empty if none has."""
        _nfs.refresh(self.path.parent)
        if not self.is_on(self.path):  # somebody has deleted the file
            is_own = any(one.is_on(self.path) for one in _own_locks())
            return "another job" if self.path.exists() and not is_own else ""
        if hasattr(os, "posix_fadvise"):  # NFS would answer from its cache
            os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        content = os.pread(self._descriptor, _MAX_BYTES, 0)
        return "" if content == self._text else _Holder.parse(content).owner or "another job"


# The operating system's locks belong to the process, too.
_held: dict[int, _Held] = {}  # by descriptor


class FolderLock:
    """Keeps other jobs out of a run folder, from any host, until it is closed.

    It is an advisory lock of the operating system on the file ``.lock``, which is released when the
    process ends in any way. The file contains the names of host and job. On a file system whose
    locks hold only within a node, a job on another node is not refused.

    Parameters
    ----------
    folder : Path
        Must exist.
    name : str, optional
        Of the file, for folders of which several jobs use separate parts.

    Raises
    ------
    ConfigError
        Another running job uses the folder; the message names its host and job.
    OSError
        The file cannot be written.
    """

    def __init__(self, folder: Path, name: str = ".lock") -> None:
        _nfs.refresh(folder)  # a user on another host may have deleted the file
        self._file = os.open(folder / name, os.O_RDWR | os.O_CREAT, 0o644)
        #: Release the lock; at the latest, garbage collection does.
        self.close = weakref.finalize(self, _release, self._file)
        waited = Stopwatch(max_interval=2.0)
        while not self._locked(folder):
            holder = _Holder.read(folder / name)
            if not self._paropt_wait(holder, waited.read()):
                self.close()
                raise _refusal(folder / name, holder)
        _held[self._file] = _Held(folder / name, self._file)

    def _paropt_wait(self, holder: _Holder, waited: float) -> bool:
        """Pause before the next attempt; return False instead if there is to be none."""
        if not holder.is_of(_job()) or waited > _SAME_JOB_S:
            return False
        time.sleep(1.0)  # other ranks may be about to release it, too
        return True

    def _locked(self, folder: Path) -> bool:
        """Try to take the lock; return False if another process has it."""
        try:
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno in _BUSY:
                return False
            warnings.warn(
                f"{folder} is on a file system without locks ({error.strerror}): nothing keeps a "
                "second job out of it",
                stacklevel=4,
            )
        return True


def _release(descriptor: int) -> None:
    _held.pop(descriptor, None)
    os.close(descriptor)


def _own_locks() -> list[_Held]:
    return [one for one in list(_held.values()) if one.pid == os.getpid()]


def is_held_here(folder: Path) -> bool:
    """Return whether this process has the lock of a folder."""
    return any(one.is_on(folder / ".lock") for one in _own_locks())


def notice_other_jobs(folder: Path) -> bool:
    """Return whether another job has taken a lock of this process on a folder or on its parents.

    That happens where locks hold only within a node. It warns once for each lock.
    """
    folder = folder.absolute()
    locks = [one for one in _own_locks() if folder.is_relative_to(one.path.parent)]
    for lock in locks:
        with suppress(OSError):  # the save reports a fault of the file system
            if not lock.is_shared and (rival := lock.rival()):
                lock.is_shared = True
                _log.warning(
                    "paropt: %s has also taken %s, whose lock was deleted or holds only within a "
                    "node; this job goes on saving, but the two overwrite each other's results: %s",
                    *(rival, lock.path.parent, ONE_FOLDER_EACH),
                )
                lock.sign()  # so that the other job notices too
    return any(one.is_shared for one in locks)


def _refusal(lock: Path, holder: _Holder) -> ConfigError:
    owner = holder.owner or "another job"
    if holder.launch and holder.launch == _launch():
        owner = f"other ranks of this job ({owner})"
        remedy = SHARED_BY_GROUPS
    elif not holder.is_of(_job()):
        remedy = "wait until it ends, or use another folder"
    elif holder.has_ended():
        # NFS 3 keeps the locks of a dead host. But one that is only cut off may write again.
        return HeldByEarlierStart(
            f"{lock.parent} is in use by {owner}; that is an earlier start of this job, so delete "
            f"{lock} once that node is certainly down, and submit the job again"
        )
    else:
        remedy = "that is this job, so give each of its programs a folder of its own"
    return ConfigError(f"{lock.parent} is in use by {owner}; {remedy}")


def _restarts() -> int:
    return launchers.number(os.environ, ["SLURM_RESTART_COUNT"]) or 0


def _launch() -> str:
    """Return a text that this rank shares only with ranks of its launch; empty without one."""
    if launchers.is_srun(os.environ):
        names = "SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_STEP_ID"
        return "step " + " ".join(os.environ.get(name, "0") for name in names)
    if launchers.find(os.environ):
        return f"child of {os.getppid()} on {platform.node()}"
    return ""


def _job() -> str:
    """Return the scheduler's name for this job; without one, that of the process."""
    for variable, label in _JOBS.items():
        if os.environ.get(variable):
            return f"{label} {os.environ[variable]}"
    return f"process {os.getpid()}"
