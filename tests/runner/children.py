"""Start commands so that a signal to this process ends them, and all that they have started.

A signal to the process group is not enough: mpiexec and many tests give their children sessions of
their own. So this process adopts the orphans, and finds all descendants through their parents.
"""

import ctypes
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP
GRACE_SECONDS = 5  # for fixtures to remove their clusters and namespaces


class Interrupted(BaseException):
    """A signal has arrived, whose number is the argument."""


def succeeds(words: list[str], environment: Mapping[str, str], folder: str = "") -> bool:
    """Run a command, and return whether its status is 0."""
    try:
        child = subprocess.Popen(words, env=environment, cwd=folder or None)
    except OSError as error:
        print(f"{words[0]} cannot be started: {error}", flush=True)
        return False
    # Collect the orphans too, as init would: tests check that a process is gone.
    while (ended := os.wait())[0] != child.pid:
        pass
    child.returncode = os.waitstatus_to_exitcode(ended[1])
    return child.returncode == 0


@contextmanager
def ending_together() -> Iterator[None]:
    """Leave no descendant behind. After a signal, this process then ends by the same signal."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    for number in SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            signal.signal(number, _interrupt)
    try:
        yield
    except Interrupted as interruption:
        (number,) = interruption.args
        if number == signal.SIGINT:  # the terminal has sent it to the running command too
            _await_descendants()
        _end_descendants()
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    finally:
        _end_descendants()


def _interrupt(number: int, _: object) -> None:
    for other in SIGNALS:  # a second Ctrl-C must not interrupt the cleanup
        signal.signal(other, signal.SIG_IGN)
    raise Interrupted(number)


def _end_descendants() -> None:
    for pid in _descendants():
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    _await_descendants()
    deadline = time.monotonic() + GRACE_SECONDS
    while (left := _descendants()) and time.monotonic() < deadline:  # one may have forked meanwhile
        for pid in left:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.05)


def _await_descendants() -> None:
    deadline = time.monotonic() + GRACE_SECONDS
    while _descendants() and time.monotonic() < deadline:
        time.sleep(0.05)


def _descendants() -> set[int]:
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    return descendants_of(os.getpid())


def descendants_of(ancestor: int) -> set[int]:
    parents = {}
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError, IndexError):  # it has ended meanwhile
            parents[int(file.parent.name)] = int(file.read_bytes().rpartition(b")")[2].split()[1])
    found = {ancestor}
    while children := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= children
    return found - {ancestor}
