"""How ranks outlast a pause of the file system that hits one of them outside `waiting_for_files`.

A rank that is known to work on files shows that it is alive. Otherwise, a rank that has waited long
touches the run folder. During a pause it then blocks too, and that time counts for no timeout.
"""

import math
import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from pathlib import Path
from threading import Thread, get_ident
from typing import TypeVar

from paropt_hpc.comm.core.polling import ON_LOOK
from paropt_hpc.errors import CollectiveTimeout, FileSystemError
from paropt_hpc.runs import file_waits
from paropt_hpc.runs.file_errors import MISSING, retrying

T = TypeVar("T")


@dataclass(frozen=True)
class Heartbeats:
    """Shows that this rank is alive while its file system pauses; local.

    The work runs in a thread and the messages stay in the caller's, so any thread level of MPI
    will do.
    """

    folder: Path
    send: Callable[[], None]
    interval: float  # seconds
    timeout: float  # the ranks' usual one, which counts if it is longer

    @contextmanager
    def for_files(self) -> Iterator[None]:
        """Send these heartbeats during each `on_files` that this thread calls in the block."""
        token = _HEARTBEATS.set((get_ident(), self))
        try:
            yield
        finally:
            _HEARTBEATS.reset(token)

    def during(self, work: Callable[[], T]) -> T:
        """Return the result of `work`, or raise its error."""
        outcome: Future[T] = Future()

        def run() -> None:
            try:
                outcome.set_result(work())
            except BaseException as error:
                outcome.set_exception(error)

        thread = Thread(target=copy_context().run, args=(run,), daemon=True)
        thread.start()
        thread.join(self.interval)
        waited = self.interval  # not by the clock, which runs on while the job is suspended
        while thread.is_alive():
            if waited > max(self.timeout, file_waits.MAX_PAUSE):
                raise CollectiveTimeout(
                    f"the ranks were waiting for the file system of {self.folder} for "
                    f"{waited:.0f} s, so check its servers"
                )
            self.send()
            thread.join(self.interval)
            waited += self.interval
        return outcome.result()


_HEARTBEATS: ContextVar[tuple[int, Heartbeats] | None] = ContextVar("heartbeats", default=None)


def on_files(work: Callable[[], T]) -> T:
    """Return the result of `work`, with heartbeats if a rank waits for a message of this one."""
    thread, heartbeats = _HEARTBEATS.get() or (None, None)
    return heartbeats.during(work) if heartbeats and thread == get_ident() else work()


def touch(folder: Path) -> None:
    """Return once the file system of a folder answers, be it with a lasting error."""
    with suppress(FileSystemError, *MISSING):
        retrying(lambda: os.scandir(folder).close(), folder)  # NFS asks its server at each open


class _Probe:
    """Touches a folder from time to time in the second half of a wait."""

    def __init__(self, folder: str | os.PathLike[str], timeout: float) -> None:
        self.folder, self._timeout = Path(folder).expanduser().absolute(), timeout
        self._wait: object = None
        self._due = math.inf

    def __call__(self, wait: object) -> None:
        if wait != self._wait:
            self._wait, self._due = wait, time.monotonic() + self._timeout / 2
        elif time.monotonic() >= self._due:
            silently = Heartbeats(self.folder, lambda: None, 1.0, self._timeout)
            silently.during(lambda: touch(self.folder))
            self._due = time.monotonic() + self._timeout / 8


@contextmanager
def outlasting_pauses(folder: object, timeout: float) -> Iterator[None]:
    """Leave out of this rank's timeouts the time in which a folder does not answer; local.

    `timeout` is the usual one, 0 for none. If `folder` is no path, the block runs as it is.
    """
    probe = _Probe(folder, timeout) if timeout and isinstance(folder, str | os.PathLike) else None
    token = ON_LOOK.set(probe)
    try:
        yield
    finally:
        ON_LOOK.reset(token)


def watched_folder() -> Path | None:
    """Return the folder of the enclosing `outlasting_pauses`."""
    probe = ON_LOOK.get()
    return probe.folder if isinstance(probe, _Probe) else None
