"""A folder's lock for the time of one save, which never refuses."""

import errno
import fcntl
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import folder_lock
from paropt_hpc.runs.folder_lock import FolderLock, _Holder
from paropt_hpc.runs.signals import stop_signal

_WAIT = 60.0  # seconds for the save of another job
_WAIT_AFTER_SIGNAL = 10.0  # Slurm kills a preempted job after 30 s
_PAUSE = 0.1  # seconds

_stuck: dict[Path, _Holder] = {}  # by folder, the holder for whom a wait has been in vain


class _SaveLock(FolderLock):
    """Waits for any holder, and gives up early on one that is not going to release the lock."""

    def __init__(self, folder: Path, on_wait: Callable[[str], None]) -> None:
        self._folder = folder
        self._on_wait = on_wait
        super().__init__(folder)

    def _locked(self, folder: Path) -> bool:
        """Take a file system without locks for one whose lock is free: a save is safe there too."""
        try:
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            return error.errno not in (errno.EACCES, errno.EAGAIN)
        return True

    def _paropt_wait(self, holder: _Holder, waited: float) -> bool:
        limit = _WAIT_AFTER_SIGNAL if stop_signal() else _WAIT
        if holder.is_earlier_start() or holder == _stuck.get(self._folder) or waited > limit:
            _stuck[self._folder] = holder
            return False
        self._on_wait(holder.owner or "another job")
        time.sleep(_PAUSE)
        return True


@contextmanager
def locked_for_save(folder: Path, on_wait: Callable[[str], None]) -> Iterator[str]:
    """Hold the lock of an existing folder if possible; local.

    Parameters
    ----------
    on_wait : callable
        Is called with the name of the holder, before each pause.

    Yields
    ------
    str
        The job that keeps the lock in spite of the wait; empty if there is none.
    """
    folder = folder.absolute()
    lock = None
    keeper = ""
    # Closing a second descriptor of the file would release the lock that this process has.
    if not folder_lock.is_held_here(folder):
        try:
            with suppress(OSError):  # the file may be another user's; the save reports real faults
                lock = _SaveLock(folder, on_wait)
            _stuck.pop(folder, None)
        except ConfigError:
            keeper = _stuck[folder].owner or "another job"
    if lock is None:
        yield keeper
    else:
        with closing(lock):
            yield keeper
