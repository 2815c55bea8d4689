"""The process group and the cores of worker processes.

torchrun, mpiexec and the terminal signal a whole process group, but a run needs its workers until
it has saved. So they move to a group whose leader, the *guard*, kills them when this process ends.
Only daemonic processes move unasked: Python ends those at exit, but would wait for the others.
"""

import multiprocessing as mp
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing import context, reduction, util
from typing import Any

__all__ = ["WORKERS"]

_GUARD = "trap '' HUP INT TERM USR1 USR2; exec >&- 2>&-; read -r _; kill -s KILL 0"


class _Group:
    """The process group of the workers; its guard starts with the first of them."""

    def __init__(self) -> None:
        self._users = self._guard = self._inherited = 0
        self._pipe = -1
        os.register_at_fork(before=self._leader, after_in_child=self._forget)
        util.register_after_fork(self, lambda _: self.join() if mp.current_process().daemon else 0)

    @contextmanager
    def shielding(self) -> Iterator[None]:
        """Move the daemonic children here, and those that start within the context."""
        reduction.register(context.SpawnProcess, self._reduce)
        self._users += 1
        try:
            for child in mp.active_children():
                if child.daemon and child.pid:
                    _move(child.pid, self._leader())
            yield
        finally:
            self._users = max(0, self._users - 1)

    def join(self) -> None:
        """Move this forked process to the workers of its parent."""
        _move(0, self._inherited)

    def _leader(self) -> int:
        if self._users and not self._guard:
            ended, self._pipe = os.pipe()
            stdin = [(os.POSIX_SPAWN_DUP2, ended, 0)]
            command = ["/bin/sh", "-c", _GUARD]
            self._guard = os.posix_spawn(command[0], command, {}, file_actions=stdin, setpgroup=0)
            os.close(ended)
        return self._users and self._guard

    def _forget(self) -> None:
        if self._guard:
            os.close(self._pipe)  # or the guard would wait for this child as well
        self._inherited, self._users, self._guard = self._users and self._guard, 0, 0

    def _reduce(self, process: context.SpawnProcess) -> Any:
        """Let a spawned process move while it is unpickled: after exec, its parent may not."""
        if process.daemon and self._users:
            return _spawned, (self._leader(),), vars(process)
        return process.__reduce_ex__(2)


def _spawned(group: int) -> context.SpawnProcess:
    _move(0, group)
    return object.__new__(context.SpawnProcess)


def _move(pid: int, group: int) -> None:
    if group:
        with suppress(OSError):  # it has ended, or has called exec
            os.setpgid(pid, group)


WORKERS = _Group()
