"""How long the backend waits for a rank, and when it says so."""

import contextlib
import faulthandler
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from datetime import timedelta

from torch.distributed import constants

from paropt_hpc.comm.communicator import default_timeout

NOTICE_SECONDS = 60.0
"""After a wait of this length a rank says for whom it waits."""

_REMINDER = """
import select, signal, sys
signal.signal(signal.SIGINT, signal.SIG_IGN)
if not select.select([sys.stdin], [], [], float(sys.argv[1]))[0]:
    sys.stderr.write(sys.argv[2])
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

    A C thread of `faulthandler` does it, which can print only the traceback.
    """
    if limit:
        faulthandler.dump_traceback_later(min(limit, threading.TIMEOUT_MAX), exit=True, file=2)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()


@contextlib.contextmanager
def reminder(missing: str) -> Iterator[None]:
    """Say for whom a long block waits, even while no Python code can run: a child process does."""
    line = f"paropt: still waiting after {NOTICE_SECONDS:g} s: {missing}\n"
    command = [sys.executable, "-IS", "-c", _REMINDER, str(NOTICE_SECONDS), line]
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # some compute nodes allow no further process
            stack.callback(
                stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE)).kill
            )
        yield
