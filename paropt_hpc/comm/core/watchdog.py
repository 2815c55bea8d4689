"""A deadline for the blocking calls of the MPI library, which cannot be cancelled."""

import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

from paropt_hpc._util.stopwatch import Stopwatch
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.finalize import abort

_INTERVAL = 0.1  # seconds between two looks at the deadlines
_ABORT_SECONDS = 3.0
_calls: dict[Stopwatch, tuple[float, Callable[[], str]]] = {}
_watching = threading.Lock()  # held while the thread runs


@contextmanager
def deadline(seconds: float, explain: Callable[[], str]) -> Iterator[None]:
    """End the job if the block takes longer, 0 for no limit; `explain` is called at each look."""
    _calls[watch := Stopwatch(2 * _INTERVAL)] = seconds or math.inf, explain
    try:
        if _watching.acquire(blocking=False):
            with suppress(RuntimeError):  # Python starts no thread while it exits
                threading.Thread(target=_watch, name="paropt-watchdog", daemon=True).start()
        yield
    finally:
        del _calls[watch]


@contextmanager
def blocking(transport: Transport, operation: str, seconds: float = 0.0) -> Iterator[None]:
    """Give a block that follows a barrier these seconds, by default the timeout."""
    seconds, began = seconds or transport.options.timeout, time.monotonic()
    reason = f"the MPI library's {operation} did not end"

    def explain() -> str:
        transport.endpoint.beat()
        return f"rank {transport.rank}: CollectiveTimeout: {transport.explain(reason, -1, seconds)}"

    with deadline(seconds, explain):
        yield
    transport.waited += time.monotonic() - began


def creation_seconds(timeout: float, size: int) -> float:
    """Return the deadline for making a communicator, which takes longer than any collective."""
    return timeout and max(timeout, min(8.0 + size, 300.0))


def creating(rank: int, size: int, timeout: float) -> AbstractContextManager[None]:
    """Return the deadline of a new communicator, whose ranks have all arrived."""
    seconds = creation_seconds(timeout, size)
    stopped = f"rank {1 - rank}" if size == 2 else "a rank"
    text = (
        f"rank {rank}: CollectiveTimeout: the communicator was not made within {seconds:g} s; "
        f"{stopped} has stopped after all had arrived; raise PAROPT_TIMEOUT if it is only slow"
    )
    return deadline(seconds, lambda: text)


def _watch() -> None:
    while True:
        time.sleep(_INTERVAL)
        for watch, (seconds, explain) in _calls.copy().items():
            text = explain()
            if watch.read() > seconds:
                _end_job(text)
        _watching.release()
        if not (_calls and _watching.acquire(blocking=False)):
            return


def _end_job(text: str) -> None:
    with suppress(OSError, ValueError):
        print(text, file=sys.stderr, flush=True)
    # The library may keep a second thread out. The launcher then ends the job when this rank exits.
    threading.Timer(_ABORT_SECONDS, os._exit, [1]).start()
    abort(1)
