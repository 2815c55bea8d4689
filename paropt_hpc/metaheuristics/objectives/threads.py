"""Calls that wait, such as for a program, in several threads that Ctrl-C ends at once."""

import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from queue import Empty, SimpleQueue
from threading import Thread
from typing import TypeVar

T = TypeVar("T")

# Python handles a signal only when the main thread runs, and not every signal ends its wait.
_WAKE_S = 0.1


def run_in_threads(
    calls: Sequence[Callable[[], T]],
    threads: int,
    take: Callable[[int, T], bool],
    abort: Callable[[], None],
) -> None:
    """Start the calls in their order, each in a copy of the context; wait for the started ones.

    `take` gets the index and result of each as it ends, in the caller's thread. If it returns
    False, no further call starts. `abort` ends the running calls after Ctrl-C. It is repeated while
    any runs, since a call may not yet have started what there is to end.
    """
    waiting = deque((index, copy_context()) for index in range(len(calls)))
    ended: SimpleQueue[tuple[int, T] | BaseException | None] = SimpleQueue()

    def work() -> None:
        with suppress(IndexError):  # no call is left
            while True:
                index, context = waiting.popleft()
                try:
                    ended.put((index, context.run(calls[index])))
                except BaseException as error:
                    ended.put(error)
        ended.put(None)

    def join_workers(meanwhile: Callable[[], None]) -> None:
        waiting.clear()
        meanwhile()
        while any(worker.is_alive() for worker in workers):
            time.sleep(_WAKE_S)
            meanwhile()

    workers = [Thread(target=work) for _ in range(min(threads, len(calls)))]
    try:
        try:
            for worker in workers:
                worker.start()
            for _ in workers:
                while result := _next(ended):
                    if not take(*result):
                        waiting.clear()
        except BaseException as error:
            if not isinstance(error, KeyboardInterrupt):
                join_workers(lambda: None)
            raise
    except KeyboardInterrupt:  # also during the wait above
        join_workers(abort)
        raise


def _next(ended: SimpleQueue[T | BaseException]) -> T:
    while True:
        try:
            item = ended.get(timeout=_WAKE_S)
        except Empty:
            continue
        if isinstance(item, BaseException):
            raise item
        return item
