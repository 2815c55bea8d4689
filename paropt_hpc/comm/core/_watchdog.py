"""A deadline for the blocking collectives of the MPI library, which cannot be cancelled."""

import math
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache

from paropt_hpc.comm.core.ending import abort
from paropt_hpc.comm.core.transport import Transport

_INTERVAL = 0.25  # seconds between two looks at the deadlines
_ABORT_SECONDS = 3.0
_calls: dict[Transport, tuple[float, str]] = {}  # their deadlines and operations


@contextmanager
def blocking(transport: Transport, operation: str) -> Iterator[None]:
    """End the job if the block outlasts the timeout; for a call after `Transport.barrier`."""
    _start()
    began = time.monotonic()
    _calls[transport] = began + (transport.options.timeout or math.inf), operation
    try:
        yield
    finally:
        del _calls[transport]
        transport.waited += time.monotonic() - began


@cache
def _start() -> None:
    threading.Thread(target=_watch, name="paropt-watchdog", daemon=True).start()


def _watch() -> None:
    while (text := _overdue()) is None:
        time.sleep(_INTERVAL)
    with suppress(OSError, ValueError):
        print(text, file=sys.stderr, flush=True)
    # The library may keep a second thread out. The launcher then ends the job when this rank exits.
    threading.Timer(_ABORT_SECONDS, os._exit, [1]).start()
    abort(1)


def _overdue() -> str | None:
    for transport, (deadline, operation) in _calls.copy().items():
        if time.monotonic() > deadline:
            text = transport.explain(f"the MPI library's {operation} did not end")
            return f"rank {transport.rank}: CollectiveTimeout: {text}"
    return None
