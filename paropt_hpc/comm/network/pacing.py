"""Background reductions and messages over an emulated link."""

from __future__ import annotations

import functools
import queue
import threading
import time
from collections.abc import Callable
from concurrent import futures
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.network.emulated_link import EmulatedLink, sleep_until

if TYPE_CHECKING:
    from mpi4py import MPI

__all__ = ["DelayedSend", "PacedThread", "send_over"]

_LOOK_SECONDS = 0.1


class _Thread:
    """A daemon thread that runs calls one after the other."""

    def __init__(self, name: str = "paropt-link") -> None:
        self._calls: queue.SimpleQueue[tuple[futures.Future[Any], Callable[[], Any]] | None]
        self._calls = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def start(self, call: Callable[[], Any]) -> futures.Future[Any]:
        ended: futures.Future[Any] = futures.Future()
        self._calls.put((ended, call))
        return ended

    def stop(self) -> None:
        """Finish all started calls, and end the thread."""
        self._calls.put(None)
        self._thread.join()

    def _work(self) -> None:
        while (started := self._calls.get()) is not None:
            ended, call = started
            try:
                ended.set_result(call())
            except BaseException as error:
                ended.set_exception(error)
            del started, ended, call  # releases their buffers


class _Job:
    """An unfinished reduction, with the interface of the native job."""

    def __init__(self, ended: futures.Future[int]) -> None:
        self._ended = ended

    def done(self) -> bool:
        return self._ended.done()

    def failed(self) -> bool:
        return self._ended.done() and self._ended.exception() is not None

    def wait(self, look: Callable[[], None]) -> int:
        while not futures.wait([self._ended], _LOOK_SECONDS).done:
            look()
        return self._ended.result()


class PacedThread:
    """Replaces the native progress thread; its reductions take the time of an emulated link.

    Parameters
    ----------
    link : EmulatedLink
    seconds : callable
        Predicts the seconds of a reduction over the link, from its algorithm and its bytes.
    """

    def __init__(self, link: EmulatedLink, seconds: Callable[[str, int], float]) -> None:
        self._link = link
        self._seconds = seconds
        self._thread = _Thread()

    def start(
        self, lane: Any, algorithm: str, buffer: NDArray[Any], out: NDArray[Any], op: str
    ) -> _Job:
        """Queue a reduction."""
        reduce = functools.partial(self._reduce, lane, algorithm, buffer, out, op)
        return _Job(self._thread.start(reduce))

    def stop(self) -> None:
        """Finish all started calls, and end the thread."""
        self._thread.stop()

    def _reduce(
        self, lane: Any, algorithm: str, buffer: NDArray[Any], out: NDArray[Any], op: str
    ) -> int:
        nothing = np.zeros(1, np.float32)
        lane.allreduce("recursive_doubling", nothing, nothing, "sum")  # wait for all ranks
        begun = time.perf_counter()
        sent = int(lane.allreduce(algorithm, buffer, out, op))
        sleep_until(self._link.outgoing.occupy(self._seconds(algorithm, buffer.nbytes), begun))
        return sent


class DelayedSend:
    """A message that is sent by MPI after its time on an emulated link; tested like a request."""

    def __init__(self, begun: futures.Future[MPI.Request]) -> None:
        self._begun = begun

    def Test(self, status: MPI.Status | None = None) -> bool:
        """Return whether the buffer may be used again."""
        return self._begun.done() and self._begun.result().Test(status)

    def posted(self, seconds: float) -> MPI.Request | None:
        """Return MPI's request, if the message passes the link within some seconds."""
        return self._begun.result() if futures.wait([self._begun], seconds).done else None


@functools.cache
def _deliveries() -> _Thread:
    """Return the thread that sends the delayed messages of this process, in order."""
    return _Thread()


def send_over(link: EmulatedLink | None, nbytes: int, send: Callable[[], MPI.Request]) -> Any:
    """Begin to send a message, delayed by an emulated link if there is one.

    Parameters
    ----------
    link : EmulatedLink or None
    nbytes : int
    send : callable
        Begins to send the message by MPI.

    Returns
    -------
    MPI.Request or DelayedSend
    """
    if link is None:
        return send()
    from mpi4py import MPI

    passed = link.outgoing.occupy(link.seconds(nbytes, 0), time.perf_counter())

    def deliver() -> MPI.Request:
        sleep_until(passed + link.latency)
        return send()

    if MPI.Query_thread() < MPI.THREAD_MULTIPLE:  # only the caller may send
        return deliver()
    return DelayedSend(_deliveries().start(deliver))
