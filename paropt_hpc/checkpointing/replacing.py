"""A folder with one checkpoint, which several jobs may replace at once.

A checkpoint is a subfolder with a new name, which the folder's manifest names last. One rank for
each file system, its *keeper*, does all that concerns the whole checkpoint. That is the rank whose
``mkdir`` has created the subfolder.

Writers take turns by the folder's lock. But a lock may hold only within a node, or outlive its
node, so no checkpoint depends on it. A writer stores its manifest under a *pending* name before
its files, and commits by renaming that. Before a job removes another's subfolder, it removes the
pending manifest, and then reads the folder's manifest. So the subfolder either is the checkpoint,
and stays, or can never become it. A *claim* beside the pending manifest names the writer, so that
the save of one that may be alive is left alone.
"""

import errno
import json
import logging
import os
import platform
import re
import shutil
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from paropt_hpc import _nfs
from paropt_hpc.checkpointing import keeping
from paropt_hpc.checkpointing.writers import TORCH_MANIFEST
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DataError, is_on_every_rank, on_every_rank
from paropt_hpc.runs._file_waits import MAX_PAUSE, waiting_for_files
from paropt_hpc.runs._save_lock import locked_for_save
from paropt_hpc.runs.folder_lock import ONE_FOLDER_EACH, _Holder

_log = logging.getLogger(__name__)

T = TypeVar("T")

SUBFOLDER = re.compile(r"periodic-sync-[0-9a-f]{32}")
_ENTRY = re.compile(rf"\.?({SUBFOLDER.pattern})(\.claim|\.pending)?")
_ABANDONED = 2 * MAX_PAUSE  # seconds after which a save on another host counts as dead
_MAX_READS = 100  # of a reader whose checkpoint a writer replaces


@dataclass
class _Memory:
    """What this process knows of a folder, as rank 0."""

    seen: str | None = None  # the checkpoint at its last save or load; empty for none
    written: str = ""  # by its last save
    has_named_writer: bool = False
    has_named_lock: bool = False


_memories: dict[Path, _Memory] = {}


def _memory_of(folder: Path) -> _Memory:
    return _memories.setdefault(folder.absolute(), _Memory())


def read_manifest(path: Path) -> bytes:
    """Return its content. NFS drops an open file that another host replaces, so try again."""
    for _ in range(_MAX_READS):
        try:
            return path.read_bytes()
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
        _nfs.refresh(path)
    return path.read_bytes()


def current_name(folder: Path) -> str:
    """Return the subfolder that the manifest names; empty if there is none that can be read."""
    _nfs.refresh(folder / TORCH_MANIFEST)
    with suppress(OSError, ValueError, KeyError, TypeError):
        return str(json.loads(read_manifest(folder / TORCH_MANIFEST))["name"])
    return ""


@contextmanager
def taking_turns(comm: Communicator, folder: Path) -> Iterator[bool]:
    """Let rank 0 hold the lock, and yield on all ranks whether it has got it; collective."""
    with waiting_for_files(comm, folder), ExitStack() as held:
        holder = ""
        with comm.raise_on_all_ranks():
            if comm.rank == 0:
                _nfs.refresh(folder)
                with suppress(OSError):  # the first write reports it
                    folder.mkdir(parents=True, exist_ok=True)
                waiting = locked_for_save(folder, lambda job: _warn_of_writer(folder, job))
                holder = held.enter_context(waiting)
                _warn_of_holder(folder, holder)
        yield not comm.gather_scalars(bool(holder))[0]


def replace(
    comm: Communicator, folder: Path, manifest: dict[str, Any], write: Callable[[Path], None]
) -> None:
    """Replace the checkpoint in a folder, which the nodes need not share; collective.

    Parameters
    ----------
    manifest : dict
        Its content without the name of the subfolder; that of rank 0 counts.
    write : callable
        Writes this rank's file into the subfolder that it is given, or raises DataError.
    """
    with taking_turns(comm, folder) as has_lock:
        memory = _Memory() if comm.rank else _memory_of(folder)
        own = None
        if comm.rank == 0:
            if memory.seen is not None and current_name(folder) not in ("", memory.seen):
                _warn_of_writer(folder, "another job")
            own = manifest | {"name": f"periodic-sync-{uuid.uuid4().hex}"}, memory.written
        manifest, earlier = json.loads(comm.gather_texts(json.dumps(own))[0])
        draft = _Draft(folder, manifest)
        draft.write(comm, write)
        memory.seen = memory.written = draft.name
        if draft.is_kept_here and has_lock:
            _remove_others(folder, draft.name)
            keeping.remove_unfinished(folder)
        elif draft.is_kept_here and earlier:
            shutil.rmtree(folder / earlier, ignore_errors=True)


@contextmanager
def _reporting(path: Path, folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise unwritable(path, folder, error) from None


def unwritable(path: Path, folder: Path, error: Exception) -> DataError:
    """Return the error for a file of a new checkpoint."""
    has_saved = _nfs.exists(folder / TORCH_MANIFEST)
    earlier = "the checkpoint before is unchanged" if has_saved else "nothing is saved"
    return DataError(f"cannot write {path}: {error}; {earlier}")


class _Draft:
    """A checkpoint until it is committed."""

    def __init__(self, folder: Path, manifest: dict[str, Any]) -> None:
        self.name: str = manifest["name"]
        self.is_kept_here = False  # whether this rank is the keeper
        self._folder = folder
        self._text = json.dumps(manifest) + "\n"

    def write(self, comm: Communicator, write: Callable[[Path], None]) -> None:
        """Write and commit it, or else remove it; collective."""
        try:
            with comm.raise_on_all_ranks():
                if comm.rank == 0:
                    self._begin_first()
            with comm.raise_on_all_ranks():
                if comm.rank:
                    self._join()
                write(self._folder / self.name)
        except DataError:
            if self.is_kept_here:
                _remove(self._folder, self.name)
            raise
        with comm.raise_on_all_ranks():
            if self.is_kept_here:
                with _reporting(path := self._folder / TORCH_MANIFEST, self._folder):
                    _pending(self._folder, self.name).replace(path)
                with suppress(OSError):  # a later save removes it
                    _claim(self._folder, self.name).unlink()

    def _begin_first(self) -> None:
        """Claim the subfolder before it exists, so that no other job finds it unclaimed."""
        self.is_kept_here = True
        with _reporting(self._folder / self.name, self._folder):
            self._claim()
            (self._folder / self.name).mkdir()

    def _join(self) -> None:
        """Become the keeper of this rank's file system, unless it has one."""
        _nfs.refresh(self._folder)
        with _reporting(self._folder / self.name, self._folder):
            self._folder.mkdir(parents=True, exist_ok=True)
            try:
                (self._folder / self.name).mkdir()
            except FileExistsError:
                return
            self.is_kept_here = True
            self._claim()

    def _claim(self) -> None:
        claim = json.dumps({"holder": _Holder.this(), "host": platform.node(), "pid": os.getpid()})
        _claim(self._folder, self.name).write_text(claim, encoding="utf-8")
        with _pending(self._folder, self.name).open("x", encoding="utf-8") as file:
            file.write(self._text)
            file.flush()
            os.fsync(file.fileno())


def _claim(folder: Path, name: str) -> Path:
    return folder / f".{name}.claim"


def _pending(folder: Path, name: str) -> Path:
    return folder / f".{name}.pending"


def _remove(folder: Path, name: str) -> None:
    """Remove a subfolder, unless it is the checkpoint. The order makes that safe."""
    with suppress(OSError):
        _pending(folder, name).unlink(missing_ok=True)
        current = current_name(folder)
        is_unknown = not current and (folder / TORCH_MANIFEST).exists()
        if name != current and not is_unknown:
            shutil.rmtree(folder / name, ignore_errors=True)
        _claim(folder, name).unlink(missing_ok=True)


def _remove_others(folder: Path, own: str) -> None:
    """Remove earlier checkpoints, and the unfinished ones of writers that have died."""
    _nfs.refresh(folder)
    names = {match[1] for one in folder.iterdir() if (match := _ENTRY.fullmatch(one.name))}
    for name in sorted(names - {own}):
        if not _may_be_in_progress(folder, name, own):
            _remove(folder, name)


def _may_be_in_progress(folder: Path, name: str, own: str) -> bool:
    path = _claim(folder, name)
    try:
        # Both times are the file server's, whatever the clocks of the nodes say.
        age = (folder / own).stat().st_mtime - path.stat().st_mtime
        text = path.read_bytes()
    except OSError:
        return _nfs.exists(path)
    if age > _ABANDONED:
        return False
    try:
        claim = json.loads(text)
        if claim["host"] == platform.node():
            return claim["pid"] != os.getpid() and _is_alive(claim["pid"])
        return not _Holder(*claim["holder"]).is_earlier_start()
    except (ValueError, KeyError, TypeError):  # it is being written
        return True


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # another user's
        pass
    return True


def read_beside_writers(comm: Communicator, folder: Path, read: Callable[[], T]) -> T:
    """Return the result of `read`, again if a job replaces the checkpoint meanwhile; collective.

    It takes no lock and writes nothing.
    """
    with waiting_for_files(comm, folder):
        for _ in range(_MAX_READS):
            before = "" if comm.rank else current_name(folder)
            comm.gather_scalars(0)  # no rank may read an older checkpoint than that
            try:
                result = read()
            except (DataError, OSError) as error:
                if not is_on_every_rank(error):
                    raise
                if not comm.gather_scalars(comm.rank == 0 and current_name(folder) != before)[0]:
                    raise
            else:
                if comm.rank == 0:
                    _memory_of(folder).seen = before
                return result
    text = f"a job replaces the checkpoint in {folder} faster than it can be read"
    raise on_every_rank(DataError(f"{text}; raise its minutes, or wait until it ends"))


def _warn_of_writer(folder: Path, job: str) -> None:
    memory = _memory_of(folder)
    if not memory.has_named_writer:
        _log.warning(
            "paropt: %s also saves in %s, and each save replaces the other's checkpoint; %s",
            *(job, folder, ONE_FOLDER_EACH),
        )
    memory.has_named_writer = True


def _warn_of_holder(folder: Path, holder: str) -> None:
    memory = _memory_of(folder)
    if holder and not memory.has_named_lock:
        _log.warning(
            "paropt: %s does not release the lock of %s, so this job saves without it, and deletes "
            "no checkpoint of others; if that node is down, delete %s, and otherwise %s",
            *(holder, folder, folder / ".lock", ONE_FOLDER_EACH),
        )
    memory.has_named_lock = bool(holder)
