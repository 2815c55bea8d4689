"""Work on files that may outlast the timeout of the ranks that wait for a message of this one."""

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from threading import Thread
from typing import TypeVar

from paropt_hpc.errors import CollectiveTimeout
from paropt_hpc.runs import _file_waits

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

    def during(self, work: Callable[[], T]) -> T:
        """Return the result of `work`, or raise its error."""
        outcome: Future[T] = Future()

        def run() -> None:
            try:
                outcome.set_result(work())
            except BaseException as error:
                outcome.set_exception(error)

        thread = Thread(target=run, daemon=True)
        thread.start()
        thread.join(self.interval)
        waited = self.interval  # not by the clock, which runs on while the job is suspended
        while thread.is_alive():
            if waited > max(self.timeout, _file_waits.MAX_PAUSE):
                raise CollectiveTimeout(
                    f"the ranks were waiting for the file system of {self.folder} for "
                    f"{waited:.0f} s, so check its servers"
                )
            self.send()
            thread.join(self.interval)
            waited += self.interval
        return outcome.result()
