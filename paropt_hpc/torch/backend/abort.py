"""When one rank fails, all ranks end."""

import functools
import os
import re
import signal
import sys
import traceback
from collections.abc import Iterator
from types import CodeType, TracebackType

from paropt_hpc.torch.backend import launcher


@functools.cache
def end_all_after_exceptions() -> None:
    """Let an uncaught exception end all ranks: the others may wait for this one forever."""
    previous_hook = sys.excepthook

    def report(
        kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        # Torch shows the output of a hook only after it returns; this one does not return.
        sys.stderr = sys.__stderr__ or sys.stderr
        print(f"{_failure()}:", file=sys.stderr)
        previous_hook(kind, error, trace)
        _end_all()

    sys.excepthook = report


def end_all_after_failed_start() -> None:
    """At exit: end all ranks if a script that names the backend has failed before it started it.

    The others would wait for this one inside the start of MPI, where no message reaches them.
    """
    frames = [frame for frame, _ in traceback.walk_tb(getattr(sys, "last_traceback", None))]
    # Debuggers and test runners also keep tracebacks, of exceptions that they have caught.
    uncaught = frames and frames[0].f_back is None
    if uncaught and names_backend((*sys.argv[1:], *(frame.f_code for frame in frames))):
        print(_failure(), file=sys.stderr)
        _end_all()


def names_backend(program: object) -> bool:
    """Return whether code or arguments have "paropt" as a backend; it is also a command."""
    words = "\n".join(_words(program))
    patterns = r"(^|=|cpu:)paropt($|,\w+:)", r"(init_process_group|backend)($|=)"
    return all(re.search(pattern, words, re.MULTILINE) for pattern in patterns)


def _words(part: object) -> Iterator[str]:
    if isinstance(part, CodeType):
        part = part.co_consts + part.co_names + part.co_varnames
    if isinstance(part, tuple):
        for one in part:
            yield from _words(one)
    elif isinstance(part, str):
        yield part


def _failure() -> str:
    rank = os.environ.get("RANK") or launcher.ranks(os.environ).get("RANK")
    return f"rank {rank} has failed, all ranks end"


def _end_all() -> None:
    sys.stderr.flush()
    from paropt_hpc.comm.core.finalize import abort

    abort(1)
    # MPI has not started here. Launchers end the others after a signal, not after every status.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.kill(os.getpid(), signal.SIGTERM)
