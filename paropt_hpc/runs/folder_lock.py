"""A lock that lets only one job write in a folder, and names the job that holds it.

The operating system's lock refuses a second job. But it may hold only within a node, be lost with
an NFS 4 lease, or outlive its node on NFS 3. So the holder also signs the file, and `check_held`
reads that signature before each commit: the job that has signed last goes on, and any other stops.
"""

import errno
import fcntl
import json
import os
import platform
import re
import threading
import time
import weakref
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self
from uuid import uuid4

from paropt_hpc._util import launcher_env, nfs
from paropt_hpc._util.launcher_env import hosts_in
from paropt_hpc._util.stopwatch import Stopwatch
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs.file_errors import MISSING, is_passing, read_if_exists, retrying, status

# How schedulers name a job.
_JOBS = {"SLURM_JOB_ID": "Slurm job", "PBS_JOBID": "PBS job", "LSB_JOBID": "LSF job"}
_IMPORT = uuid4().hex  # containers repeat both the names of hosts and the IDs of processes

_SAME_JOB_S = 120.0  # for which a program waits for another of its job, which may be about to end
_MAX_BYTES = 1000  # of a lock's file
SHARED_BY_GROUPS = (
    "use another folder: groups of ranks in one job need a folder each, and those of a "
    "Checkpointer share one only if one of its Averagers spans them all"
)
ONE_FOLDER_EACH = (
    "give each job a folder of its own, in a job array with $SLURM_ARRAY_TASK_ID in its name"
)


class Holder(NamedTuple):
    """The lines of a lock's file."""

    owner: str = ""  # job and host
    launch: str = ""
    restarts: str = ""  # of a Slurm job
    node: str = ""  # as Slurm calls it
    process: str = ""

    @classmethod
    def this(cls) -> Self:
        """Return the signature of this process."""
        return cls(
            f"{_job()} on host {platform.node()}",
            _launch(),
            str(_restarts()),
            os.environ.get("SLURMD_NODENAME", ""),
            f"{_IMPORT}-{os.getpid()}",
        )

    @classmethod
    def parse(cls, content: bytes) -> Self:
        """Return the signature in a file. After a crash, that may hold only zeros."""
        lines = content.decode(errors="replace").strip("\0 \n").split("\n")
        return cls(*lines[: len(cls._fields)])

    def encode(self) -> bytes:
        """Return the content of the file."""
        return "\n".join(self).encode()

    @property
    def is_signature(self) -> bool:
        """Whether the file is empty or ours, and not a user's own with that name."""
        return not self.owner or " on host " in self.owner

    @property
    def is_this_launch(self) -> bool:
        """Whether a rank of this launch has written it."""
        return bool(self.launch) and self.launch == _launch()

    @property
    def is_this_job(self) -> bool:
        """Whether any start of this job has."""
        return self.owner.startswith(f"{_job()} ")

    @property
    def is_earlier_start(self) -> bool:
        """Whether this job has been requeued since, or has lost the holder's node."""
        if not self.is_this_job or self.is_later_start:
            return False
        nodes = hosts_in(os.environ.get("SLURM_JOB_NODELIST", ""))
        return self._start < _restarts() or bool(self.node and nodes and self.node not in nodes)

    @property
    def is_later_start(self) -> bool:
        """Whether this process is left over from before its job was requeued."""
        return self.is_this_job and self._start > _restarts()

    @property
    def _start(self) -> int:
        if self.restarts.isdecimal():
            return int(self.restarts)
        step = re.match(r"step \d+ (\d+) ", self.launch)  # all that releases up to 0.14.0 note
        return int(step[1]) if step else _restarts()


def _restarts() -> int:
    return launcher_env.number(os.environ, ["SLURM_RESTART_COUNT"]) or 0


def _launch() -> str:
    """Return a text that this rank shares only with ranks of its launch; empty without one."""
    if launcher_env.is_srun(os.environ):
        names = "SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_STEP_ID"
        return "step " + " ".join(os.environ.get(name, "0") for name in names)
    if launcher_env.find(os.environ):
        return f"child of {os.getppid()} on {platform.node()}"
    return ""


def _job() -> str:
    """Return the scheduler's name for this job; without one, that of the process."""
    for variable, label in _JOBS.items():
        if os.environ.get(variable):
            return f"{label} {os.environ[variable]}"
    return f"process {os.getpid()}"


class InUse(ConfigError):
    """Another process has the lock of a folder."""


class _Claim:
    """The right of this process to write below a lock's folder, as long as its signature stays."""

    def __init__(self, path: Path, signature: Holder) -> None:
        self.path = path.absolute()
        self.signature = signature
        self.pid = os.getpid()  # a fork inherits the descriptor, but not the lock
        self.users = 0
        self._rival: Holder | None = None
        self._mutex = threading.Lock()

    def rival(self) -> Holder | None:
        """Return who has taken the folder since; once there is one, it stays."""
        with self._mutex:
            if self._rival is None:
                self._rival = retrying(self._look, self.path, "check the lock")
            return self._rival

    def release(self) -> None:
        """Give up what the claim holds."""

    def _look(self) -> Holder | None:
        nfs.refresh(self.path.parent)
        found = Holder.parse(read_if_exists(self.path) or b"")
        return found if found.owner and found != self.signature else None


class _Held(_Claim):
    """A lock that this process takes.

    Closing any descriptor of its file would release it, so all users of a process share one.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path, Holder.this())
        self.previous = Holder()  # who has signed before
        self._descriptor: int | None = None
        self._identity: os.stat_result | None = None

    def is_on(self, found: os.stat_result | None) -> bool:
        """Return whether this is the status of the locked file."""
        return bool(found and self._identity and os.path.samestat(found, self._identity))

    def is_busy(self) -> bool:
        """Return whether another process has the lock, without taking it or writing."""
        try:
            self._open(self.path, os.O_RDONLY)
            is_free, self.previous = self._lock(fcntl.LOCK_SH), self._read()
        except MISSING:
            return False
        finally:
            self.release()
        return not (is_free or self.previous.is_earlier_start)

    def take(self) -> bool:
        """Lock and sign the file; return False if `previous` keeps this process out."""
        self.release()
        try:
            self._open(self.path, os.O_RDWR | os.O_CREAT)
            is_writable = True
        except PermissionError:
            if not nfs.exists(self.path):
                raise
            self._open(self.path, os.O_RDONLY)  # another user's, in a folder of a group
            is_writable = False
        is_free = self._lock(fcntl.LOCK_EX if is_writable else fcntl.LOCK_SH)
        holder = self.previous = self._read()
        is_ours = is_free or holder.is_earlier_start
        if not is_ours or holder.is_later_start or not holder.is_signature:
            self.release()
            return False
        if is_free and is_writable:
            self._sign()
        else:
            self._replace()
        return True

    def release(self) -> None:
        """Close the file."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            with suppress(OSError):  # it is closed even then
                os.close(descriptor)

    def _replace(self) -> None:
        """Put a new file in its place, since NFS 3 keeps the locks of a dead node."""
        self.release()
        temporary = self.path.with_name(f"{self.path.name}-{uuid4().hex}.tmp")
        try:
            self._open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL)
            self._lock(fcntl.LOCK_EX)
            self._sign()
            temporary.replace(self.path)
        finally:
            with suppress(OSError):
                temporary.unlink()

    def _look(self) -> Holder | None:
        nfs.refresh(self.path.parent)
        try:
            if self._descriptor is None or not self.is_on(status(self.path)):
                self.release()
                self._open(self.path, os.O_RDWR | os.O_CREAT)
            # A program that copies its folder reads the file, and so releases the lock.
            is_free, found = self._lock(fcntl.LOCK_EX), self._read()
            if found == self.signature:
                return None
            if found.owner or not is_free:
                self.release()
                return found
            self._sign()  # somebody has deleted the file, and no job has come since
        except MISSING:  # the whole folder is gone
            pass
        except OSError:
            self.release()  # once NFS 4 has lost a lock, its descriptor fails for good
            raise
        return None

    def _open(self, path: Path, flags: int) -> None:
        self._descriptor = os.open(path, flags, 0o666)
        self._identity = os.fstat(self._descriptor)

    def _lock(self, kind: int) -> bool:
        """Return False if another process has it. Without locks, the signature has to do."""
        assert self._descriptor is not None
        try:
            fcntl.lockf(self._descriptor, kind | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno in (errno.EACCES, errno.EAGAIN):
                return False
            if is_passing(error):
                raise
        return True

    def _read(self) -> Holder:
        assert self._descriptor is not None
        os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)  # or NFS uses its cache
        return Holder.parse(os.pread(self._descriptor, _MAX_BYTES, 0))

    def _sign(self) -> None:
        assert self._descriptor is not None
        content = self.signature.encode()
        os.pwrite(self._descriptor, content, 0)
        os.truncate(self._descriptor, len(content))
        os.fsync(self._descriptor)


_claims: list[_Claim] = []  # the operating system's locks belong to the process, too


class _User:
    """Keeps a claim until it is closed."""

    def __init__(self, claim: _Claim | None) -> None:
        if claim:
            if not claim.users:
                _claims.append(claim)
            claim.users += 1
        #: Release the lock; at the latest, garbage collection does.
        self.close = weakref.finalize(self, _leave, claim)


class FolderLock(_User):
    """Keeps other jobs out of an existing folder, from any host, until it is closed.

    It is an advisory lock of the operating system, which is released when the process ends in any
    way. Jobs that use separate parts of a folder each give its file another `name`. A requeued job
    takes over the lock of its earlier start. Where locks hold only within a node, a job on another
    node is not refused; the first job then stops before its next checkpoint.

    It raises ConfigError with the host and job of a holder, and DataError if it cannot write.
    """

    def __init__(self, folder: Path, name: str = ".lock") -> None:
        path = folder / name
        nfs.refresh(folder)  # a user on another host may have deleted the file
        super().__init__(_held_at(path) or _taken(path))


def check_held(folder: Path) -> None:
    """Raise ConfigError if this process has lost its lock on a folder or on a parent; local."""
    for claim in _claims_on(folder):
        if (rival := claim.rival()) is not None:
            raise _loss(claim.path.parent, rival)


def refuse_if_held(folder: Path, name: str = ".lock") -> None:
    """Raise ConfigError if another process has this lock; local, and it writes nothing."""
    probe = _Held(path := folder / name)
    if not _held_at(path) and retrying(probe.is_busy, path, "check the lock"):
        raise _refusal(path, probe.previous)


def token(folder: Path) -> str:
    """Return the argument of `follow` for the nearest lock of this process; empty without one."""
    claims = sorted(_claims_on(folder), key=lambda claim: len(claim.path.parts))
    return json.dumps([str(claims[-1].path), claims[-1].signature]) if claims else ""


def follow(token: str) -> _User:
    """Let `check_held` watch the lock of another rank, until the result is closed; local."""
    if not token:
        return _User(None)
    name, lines = json.loads(token)
    path = Path(name)
    return _User(_held_at(path) or _Claim(path, Holder(*lines)))


def _claims_on(folder: Path) -> list[_Claim]:
    folder = folder.absolute()
    own = (one for one in _claims.copy() if one.pid == os.getpid())
    return [one for one in own if folder.is_relative_to(one.path.parent)]


def _held_at(path: Path) -> _Held | None:
    """Return the lock that this process still has on a file, and forget one that it has lost."""
    found = status(path)
    for held in _claims.copy():
        if not isinstance(held, _Held) or held.pid != os.getpid():
            continue
        if held.path == path.absolute() or held.is_on(found):
            if held.rival() is None:
                return held
            held.release()
            _claims.remove(held)
    return None


def _taken(path: Path) -> _Held:
    held, waited = _Held(path), Stopwatch(max_interval=2.0)
    try:
        while not retrying(held.take, path, "lock"):
            holder = held.previous
            if not holder.is_this_job or holder.is_later_start or waited.read() > _SAME_JOB_S:
                raise _refusal(path, holder)
            time.sleep(1.0)
    except BaseException:
        held.release()
        raise
    return held


def _leave(claim: _Claim | None) -> None:
    if claim is None:
        return
    claim.users -= 1
    if not claim.users:
        with suppress(ValueError):  # it was lost, and has been taken anew
            _claims.remove(claim)
        claim.release()


def _refusal(lock: Path, holder: Holder) -> ConfigError:
    if not holder.is_signature:
        return ConfigError(f"{lock} is not a lock of ours; move it, or use another folder")
    if holder.is_later_start:
        return _loss(lock.parent, holder)
    owner = holder.owner or "another job"
    if holder.is_this_launch:
        owner = f"other ranks of this job ({owner})"
        remedy = SHARED_BY_GROUPS
    elif holder.is_this_job:
        remedy = "that is this job, so give each of its programs a folder of its own"
    else:
        remedy = "wait until it ends, or use another folder"
    return InUse(f"{lock.parent} is in use by {owner}; {remedy}")


def _loss(folder: Path, rival: Holder) -> ConfigError:
    remedy = "that is a later start of this job" if rival.is_later_start else ONE_FOLDER_EACH
    return ConfigError(
        f"{rival.owner or 'another job'} has taken {folder}, so this process saves nothing more "
        f"there; {remedy}"
    )
