"""The process group and the cores of worker processes.

torchrun, mpiexec and the terminal signal a whole process group, but a run needs its workers until
it has saved. So they move to a group whose leader, the *guard*, kills them when this process ends.
Only daemonic processes move unasked: Python ends those at exit, but would wait for the others.

In the foreground of a terminal nothing moves, since only that group may use the terminal. There new
workers ignore Ctrl-C instead.
"""

import multiprocessing as mp
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing import context, reduction, util
from pathlib import Path
from typing import Any

_GUARD = "trap '' HUP INT TERM USR1 USR2; exec >&- 2>&-; read -r _; kill -s KILL 0"
_PRELOADED = "paropt_hpc._util.fork_server"


class _Group:
    """The process group of the workers; its guard starts with the first of them."""

    def __init__(self) -> None:
        self._users = self._guard = 0
        self._inherited: int | None = None  # the parent's `_leader`
        self._pipe = -1
        os.register_at_fork(before=self._leader, after_in_child=self._forget)
        util.register_after_fork(self, lambda _: self.join() if mp.current_process().daemon else 0)

    @contextmanager
    def shielding(self) -> Iterator[None]:
        """Move the daemonic children here, and those that start within the context."""
        for kind in context.Process, context.SpawnProcess, context.ForkServerProcess:
            reduction.register(kind, self._reduce)
        self._users += 1
        try:
            for child in mp.active_children():
                if child.daemon and child.pid:
                    _move(child.pid, self._leader())
            yield
        finally:
            self._users = max(0, self._users - 1)
            is_empty = self._guard and not self._users and self._release()
        # After an error the guard stays, for the programs of workers that were killed.
        if is_empty:
            self._dismiss()

    def join(self) -> bool:
        """Make this forked process a worker of its parent; return whether it has a guard."""
        _shield(self._inherited)
        return bool(self._inherited)

    def _release(self) -> bool:
        """Move the children back; return whether all could be moved."""
        for pid in self._members():
            _move(pid, os.getpgrp())
        return not self._members()

    def _members(self) -> list[int]:
        members = []
        for child in mp.active_children():
            with suppress(OSError):  # it has ended
                if child.pid and os.getpgid(child.pid) == self._guard:
                    members.append(child.pid)
        return members

    def _dismiss(self) -> None:
        guard, self._guard = self._guard, 0
        with suppress(OSError):  # the user has waited for it
            os.kill(guard, signal.SIGKILL)
            os.waitpid(guard, 0)
        os.close(self._pipe)

    def _leader(self) -> int | None:
        """Return the group of a new worker: 0 for that of this process, None without shielding."""
        if not self._users:
            return None
        if _is_in_foreground():
            return 0
        if not self._guard:
            ended, self._pipe = os.pipe()
            stdin = [(os.POSIX_SPAWN_DUP2, ended, 0)]
            command = ["/bin/sh", "-c", _GUARD]
            self._guard = os.posix_spawn(command[0], command, {}, file_actions=stdin, setpgroup=0)
            os.close(ended)
        return self._guard

    def _forget(self) -> None:
        self._inherited = self._guard and self._leader() if self._users else None
        if self._guard:
            os.close(self._pipe)  # or the guard would wait for this child as well
        self._users = self._guard = 0

    def _reduce(self, process: mp.process.BaseProcess) -> Any:
        """Let a spawned process move while it is unpickled: after exec, its parent may not."""
        if process.daemon and self._users:
            if module := sys.modules.get("multiprocessing.forkserver"):  # it starts after this
                _shield_fork_server(module._forkserver)
            return _spawned, (self._leader(), type(process)), vars(process)
        return process.__reduce_ex__(2)


def _shield_fork_server(server: Any) -> None:
    """Let the next process come from a server that ignores the signals for this group.

    One that already runs cannot be changed, so Python is made to start another. The old one keeps
    its pipe, since it still reports the status of its children, and ends with this process.
    """
    with server._lock:
        if _PRELOADED not in server._preload_modules:
            server._preload_modules = [_PRELOADED, *server._preload_modules]
            server._forkserver_pid = None


def _spawned(group: int, kind: type) -> object:
    _shield(group)
    return object.__new__(kind)


def _is_in_foreground() -> bool:
    with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def _shield(group: int | None) -> None:
    """Keep the signals for its parent's group from this process; see `_Group._leader`."""
    if group:
        _move(0, group)
        # The shell's `fg` would leave this group in the background, where these signals stop it.
        for number in (signal.SIGTTIN, signal.SIGTTOU):
            signal.signal(number, signal.SIG_IGN)
    elif group == 0:
        signal.signal(signal.SIGINT, lambda *_: None)  # programs would inherit SIG_IGN


def _move(pid: int, group: int | None) -> None:
    if group:
        with suppress(OSError):  # it has ended, or has called exec
            os.setpgid(pid, group)


WORKERS = _Group()
