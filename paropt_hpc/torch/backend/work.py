"""The results of collectives, and the order in which a group runs its asynchronous ones.

Most are native requests. A thread of Python runs those that must pack tensors first, and the
callbacks of futures. All collectives of a group run in the order of the calls: a blocking one waits
for all that were started before it.
"""

from __future__ import annotations

import atexit
import enum
import functools
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import DistBackendError
from torch.futures import Future

from paropt_hpc._util.affinity import unpin
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.native_entries import NO_ENTRIES
from paropt_hpc.comm.core.polling import poll
from paropt_hpc.comm.core.threads import in_this_float_mode
from paropt_hpc.comm.gpu_context import in_this_gpu_context
from paropt_hpc.errors import CollectiveTimeout, RankFailed
from paropt_hpc.kernels.backend import native_module
from paropt_hpc.torch.private_api import MessageMethods, Work

__all__ = ["Work"]

_NO_LIMIT = timedelta(0)
_YIELD = 0.1  # seconds for which `get_future` leaves a shared core to the collective
_TURN = 5e-5  # seconds; polls with shorter gaps are a loop that does nothing else


def as_torch(error: Exception) -> Exception:
    """Convert a timeout or the failure of a rank to torch's own type; return others unchanged."""
    if isinstance(error, CollectiveTimeout | RankFailed):
        text = str(error).replace("PAROPT_TIMEOUT", "PAROPT_TIMEOUT (or the script's own timeout=)")
        missing = DistBackendError(f"paropt: timeout or failure of a rank: {text}")
        missing.__cause__ = error
        return missing
    return error


class _Operation(Work):
    """What all operations have in common."""

    _result: Any

    def result(self) -> Any:
        """Return the tensors that are written or sent."""
        return self._result

    def is_success(self) -> bool:
        """Return whether it has ended without an error."""
        return self.is_completed() and self.exception() is None

    def exception(self) -> Exception | None:
        """Return the error of the operation; None if there is none yet, or a call raises it."""
        return None


class Done(_Operation):
    """An operation that had finished when its call returned."""

    def __init__(self, result: Any) -> None:
        super().__init__()
        self._result = result

    def wait(self, timeout: timedelta = _NO_LIMIT) -> bool:
        """Return at once."""
        return True

    def is_completed(self) -> bool:
        """Return True."""
        return True

    def get_future(self) -> Future:
        """Return a future that is complete."""
        future = Future()
        future.set_result(self._result)
        return future


class Started(_Operation):
    """A collective that runs on the group's thread."""

    _shares_core = False
    _polled = 0.0

    def __init__(self, call: Callable[[], None], result: Any) -> None:
        super().__init__()
        self._call: Callable[[], None] | None = in_this_gpu_context(in_this_float_mode(call))
        self._result = result
        self._inference = torch.is_inference_mode_enabled()
        native = self._native = native_module()
        self._threads = min(torch.get_num_threads(), native.openmp_threads()) if native else 1
        self._error: Exception | None = None
        self._running = threading.Lock()
        self._running.acquire()
        self._ended = Future()

    def run(self) -> None:
        """Run the collective, then the callbacks of its future."""
        assert self._call is not None
        if self._native:  # OpenMP's limit belongs to a thread, and a new one would take all cores
            torch.get_num_threads()  # its first call on a thread would overwrite the limit
            self._native.set_openmp_threads(self._threads)
        try:
            with torch.inference_mode(self._inference):  # only in it may its tensors be written
                self._call()
        except Exception as error:
            self._error = as_torch(error)
        self._call = None  # frees the objects that only the call needed
        self._running.release()
        self._ended.set_result(None)

    def ends_within(self, seconds: float) -> bool:
        """Wait for the end, -1 for no limit; return whether it was in time."""
        ended = self._running.acquire(timeout=seconds)
        if ended:
            self._running.release()
        return ended

    def wait(self, timeout: timedelta = _NO_LIMIT) -> bool:
        """Wait for the end; raise the error of the collective, if any."""
        if not self.ends_within(timeout.total_seconds() or -1):
            raise DistBackendError(f"paropt: timeout of {timeout} while waiting for a collective")
        if self._error is not None:
            raise self._error
        return True

    def is_completed(self) -> bool:
        """Return whether it has ended."""
        # Only the thread can advance it. A loop of polls would take its core, and the GIL.
        if self._running.locked() and time.perf_counter() < self._polled + _TURN:
            time.sleep(_TURN)
        self._polled = time.perf_counter()
        return not self._running.locked()

    def exception(self) -> Exception | None:
        """Return the error of the collective; None if there is none yet."""
        return self._error

    def get_future(self) -> Future:
        """Return a future with the same result or error."""
        if self._shares_core:
            self.ends_within(_YIELD)
        # C++ sees an error that a callback raises, but not one from Future.set_exception.
        return self._ended.then(self._outcome)

    def _outcome(self, _: Future) -> Any:
        if self._error is not None:
            raise self._error
        return self._result


class _Posted(_Operation):
    """A collective that is a native request; `Sequence.post` sets the attributes."""

    _sequence: Sequence
    _request: Any
    _futures: list[Future]  # that are not complete yet

    def wait(self, timeout: timedelta = _NO_LIMIT) -> bool:
        """Wait for the end; raise the error of the collective, if any."""
        if timeout and not poll(self.is_completed, timeout.total_seconds()):
            raise DistBackendError(f"paropt: timeout of {timeout} while waiting for a collective")
        try:
            self._request.wait()
        except (CollectiveTimeout, RankFailed) as error:
            raise as_torch(error) from error
        return True

    def is_completed(self) -> bool:
        """Return whether it has ended, or a rank has failed."""
        return self._request.done() or self._sequence.has_lost_a_rank()

    def exception(self) -> Exception | None:
        """Return the error of the collective; None if there is none yet."""
        try:
            if self.is_completed():
                self.wait()
        except Exception as error:
            return error
        return None

    def get_future(self) -> Future:
        """Return a future with the same result or error."""
        future = (ended := Future()).then(lambda _: self.wait() and self._result)
        self._futures.append(ended)
        _complete(self._futures) if self.is_completed() else self._sequence.follow()
        return future


def _complete(futures: list[Future]) -> None:
    with suppress(IndexError):  # another thread may take the last one
        while futures:
            futures.pop(0).set_result(None)


class Threads(enum.Enum):
    """How an asynchronous collective runs."""

    NONE = "MPI allows one thread only: the call blocks"
    SHARED_CORE = "the thread shares the caller's core: the caller waits a moment for it"
    SPARE_CORE = "the thread runs it while the caller continues"


class Sequence:
    """Runs the collectives of one group, one after the other."""

    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._jobs: queue.SimpleQueue[Started | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._begun = 0  # written by callers
        self._ended = 0  # written by the thread
        # Native requests with their futures. They precede all jobs, and belong to the thread while
        # it has any.
        self._posted: deque[tuple[Any, list[Future]]] = deque()
        self._transport: Any = None  # of these
        self._in_callback = False  # of their futures

    def run(self, call: Callable[..., None], *arguments: Any) -> None:
        """Run a collective, after all that were started before it."""
        is_idle = self._begun == self._ended and (not self._posted or self._posted[-1][0].done())
        if is_idle or self._threads is Threads.NONE or self._on_thread():
            try:
                if self._posted:
                    self._finish_posted()
                call(*arguments)
            except (CollectiveTimeout, RankFailed) as error:
                raise as_torch(error) from error
        else:
            self._put(Started(functools.partial(call, *arguments), None)).wait()

    def start(self, call: Callable[[], None], result: Any) -> Work:
        """Start a collective."""
        # A callback on the thread runs its collective at once, before all queued ones: so the order
        # is the same on every rank.
        if self._threads is Threads.NONE or self._on_thread():
            self.run(call)
            return Done(result)
        work = self._put(Started(call, result))
        work._shares_core = self._threads is Threads.SHARED_CORE
        return work

    def post(
        self, comm: Communicator, start: Callable[..., Any], arguments: Any, result: Any
    ) -> Work | None:
        """Start a native request, unless `start` declines or a job of the thread comes first."""
        if self._begun != self._ended or comm.transport.shortcuts is NO_ENTRIES:
            return None
        if self._transport is None:
            self._transport = comm.transport
            atexit.register(self.stop)  # other ranks may wait for these collectives
        if (request := start(self._transport, *arguments)) is None:
            return None
        work, posted = _Posted(), self._posted
        work._sequence, work._request, work._result, work._futures = self, request, result, []
        while posted and posted[0][0]._has_succeeded():
            posted.popleft()
        posted.append((request, work._futures))
        return work

    def follow(self) -> None:
        """Let the thread wait for the native requests, and run the callbacks of their futures."""
        work = self.start(lambda: None, None)
        if isinstance(work, Started) and work._shares_core:
            work.ends_within(_YIELD)

    def has_lost_a_rank(self) -> bool:
        """Return whether a rank has failed, so that the native requests cannot end."""
        try:
            self._transport.look()
        except RankFailed:
            return True
        return False

    def stop(self) -> None:
        """Finish all started collectives, and end the thread."""
        if self._on_thread():
            return
        if self._thread is not None:
            self._jobs.put(None)
            self._thread.join()
            self._thread = None
        self._finish_posted()
        atexit.unregister(self.stop)

    def _finish_posted(self) -> None:
        if self._in_callback:  # the callbacks of later requests must not overtake this one
            for request, _ in self._posted:
                self._await(request)
            return
        while self._posted:
            request, futures = self._posted.popleft()
            self._await(request)
            self._in_callback = bool(futures)
            _complete(futures)
            self._in_callback = False

    def _await(self, request: Any) -> None:
        try:
            request.wait()
        except BaseException as error:  # its own error is for its work to raise
            if not (isinstance(error, RankFailed) or request.done()):
                self._transport.give_up(error)  # this rank is about to skip a collective
                raise

    def _on_thread(self) -> bool:
        return threading.current_thread() is self._thread

    def _put(self, work: Started) -> Started:
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name="paropt", daemon=True)
            self._thread.start()
            atexit.register(self.stop)  # other ranks may wait for collectives still queued here
        self._begun += 1
        self._jobs.put(work)
        return work

    def _work(self) -> None:
        unpin()
        while (work := self._jobs.get()) is not None:
            self._finish_posted()
            work.run()
            self._ended += 1
            del work  # frees its tensors before the next one arrives


class Message(MessageMethods, _Operation):
    """A message between two ranks; `arrived` is called once at its end."""

    def __init__(
        self, request: Any, result: Any, arrived: Callable[[], object] | None = None
    ) -> None:
        super().__init__()
        self._request = request
        self._result = result
        self._arrived = arrived

    def wait(self, timeout: timedelta = _NO_LIMIT) -> bool:
        """Wait until the message is sent or received."""
        if timeout and not poll(self._request.done, timeout.total_seconds()):
            raise DistBackendError(f"paropt: timeout of {timeout} while waiting for a message")
        try:
            self._request.wait()
        except (CollectiveTimeout, RankFailed) as error:
            raise as_torch(error) from error
        if self._arrived is not None:
            self._arrived()
            self._arrived = None
        return True

    def is_completed(self) -> bool:
        """Return whether it has ended."""
        return bool(self._request.done()) and self.wait()

    def source_rank(self) -> int:
        """Return the rank of the sender in the group."""
        return int(self._request.source)

    def get_future(self) -> Future:
        """Return a future; a new thread waits for the message and completes it."""
        future = (ended := Future()).then(lambda _: self.wait() and self._result)
        threading.Thread(target=ended.set_result, args=(None,), daemon=True).start()
        return future
