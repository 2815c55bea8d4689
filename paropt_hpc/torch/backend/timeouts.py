"""How long the backend waits for a rank, and when it says so."""

import contextlib
import faulthandler
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from datetime import timedelta

from torch.distributed import constants

from paropt_hpc._util import stopwatch
from paropt_hpc.comm.communicator import default_timeout

NOTICE_SECONDS = 60.0
"""After a wait of this length a rank says for whom it waits."""

_REMINDER = """
import select, signal, sys
signal.signal(signal.SIGINT, signal.SIG_IGN)
if not select.select([sys.stdin], [], [], float(sys.argv[1]))[0]:
    sys.stderr.write(sys.argv[2])
"""
_TIMER = """
import os, runpy, select, signal, sys
for ignored in signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2:
    signal.signal(ignored, signal.SIG_IGN)
source, parent, number, limit, line = sys.argv[1:]
stopwatch = runpy.run_path(source)["Stopwatch"](0.5)
for due, sent in (float(limit), int(number)), (float(limit) + 5, signal.SIGKILL):
    while stopwatch.read() < due:
        if select.select([sys.stdin], [], [], 0.1)[0] or os.getppid() != int(parent):
            sys.exit()
    print(line, file=sys.stderr, flush=True)
    os.kill(int(parent), sent)
"""


def seconds(timeout: timedelta) -> float:
    """Return the seconds that a group may wait, 0 for no limit.

    ``PAROPT_TIMEOUT`` replaces torch's default, also if that is passed, as frameworks do.
    """
    if timeout == constants.default_pg_timeout and os.environ.get("PAROPT_TIMEOUT"):
        return default_timeout()
    return timeout.total_seconds()


@contextlib.contextmanager
def deadline(limit: float) -> Iterator[None]:
    """End this process after `limit` seconds, even while no Python code can run; 0: never.

    A child process keeps the time, and sends a signal at which `faulthandler` prints the traceback.
    Without a child, the timer of `faulthandler` does it, which also counts a suspension of the job.
    """
    limit = min(limit, threading.TIMEOUT_MAX)
    with contextlib.ExitStack() as stack:
        if limit and not _start_timer(limit, stack):
            faulthandler.dump_traceback_later(limit, exit=True, file=2)
            stack.callback(faulthandler.cancel_dump_traceback_later)
        yield


def _start_timer(limit: float, stack: contextlib.ExitStack) -> bool:
    """Start the child of `deadline`, which ends with `stack`; return whether that is possible."""
    # The first process of a container ignores the signals of its children.
    if not sys.executable or getattr(sys, "frozen", False) or os.getpid() == 1:
        return False
    number, line = signal.SIGRTMAX - 1, f"Timeout ({timedelta(seconds=limit)})!"
    faulthandler.register(number, file=2, chain=True)  # by default, the signal ends a process
    stack.callback(faulthandler.unregister, number)
    return _start_child(stack, _TIMER, stopwatch.__file__, os.getpid(), number, limit, line)


def _start_child(stack: contextlib.ExitStack, code: str, *arguments: object) -> bool:
    command = [sys.executable, "-IS", "-c", code, *map(str, arguments)]
    try:
        stack.callback(stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE)).kill)
    except OSError:  # some compute nodes allow no further process
        return False
    return True


@contextlib.contextmanager
def reminder(missing: str) -> Iterator[None]:
    """Say for whom a long block waits, even while no Python code can run: a child process does."""
    line = f"paropt: still waiting after {NOTICE_SECONDS:g} s: {missing}\n"
    with contextlib.ExitStack() as stack:
        _start_child(stack, _REMINDER, NOTICE_SECONDS, line)
        yield
