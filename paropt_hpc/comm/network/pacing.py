"""Messages over an emulated link."""

from __future__ import annotations

import functools
import queue
import threading
import time
from collections.abc import Callable, Sequence
from concurrent import futures
from typing import TYPE_CHECKING, Any

from paropt_hpc._cores import unpin
from paropt_hpc.comm._gpu_context import in_this_gpu_context
from paropt_hpc.comm.network.emulated_link import EmulatedLink, sleep_until

if TYPE_CHECKING:
    from mpi4py import MPI


class _Thread:
    """A daemon thread that runs calls one after the other."""

    def __init__(self, name: str = "paropt-link") -> None:
        self._calls: queue.SimpleQueue[tuple[futures.Future[Any], Callable[[], Any]] | None]
        self._calls = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def start(self, call: Callable[[], Any]) -> futures.Future[Any]:
        ended: futures.Future[Any] = futures.Future()
        self._calls.put((ended, in_this_gpu_context(call)))
        return ended

    def stop(self) -> None:
        """Finish all started calls, and end the thread."""
        self._calls.put(None)
        self._thread.join()

    def _work(self) -> None:
        unpin()
        while (started := self._calls.get()) is not None:
            ended, call = started
            try:
                ended.set_result(call())
            except BaseException as error:
                ended.set_exception(error)
            del started, ended, call  # releases their buffers


class DelayedSend:
    """A message that is sent by MPI after its time on an emulated link; tested like a request."""

    def __init__(self, begun: futures.Future[MPI.Request]) -> None:
        self._begun = begun

    def Test(self, status: MPI.Status | None = None) -> bool:
        """Return whether the buffer may be used again."""
        return self._begun.done() and self._begun.result().Test(status)

    def posted(self, seconds: float) -> Any:
        """Return the request, if the message passes the link within some seconds."""
        try:
            self._begun.exception(seconds)  # waits, but does not raise an error of the send
        except TimeoutError:
            return None
        return self._begun.result()


@functools.cache
def _deliveries() -> _Thread:
    """Return the thread that sends the delayed messages of this process, in order."""
    return _Thread()


def send_in_this_thread(
    link: EmulatedLink, sends: Sequence[tuple[int, Callable[[], Any]]]
) -> list[Any]:
    """Begin to send each message of so many bytes once it has passed the link; return the requests.

    That is for a background thread, which has nothing else to do. Handing its messages to another
    thread would take as long as a fast link does.
    """
    now = time.perf_counter()
    passed = [link.outgoing.occupy(link.seconds(nbytes, 0), now) for nbytes, _ in sends]
    requests = []
    for moment, (_, send) in zip(passed, sends, strict=True):
        sleep_until(moment + link.latency)
        requests.append(send())
    return requests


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
