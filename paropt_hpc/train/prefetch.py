"""Prefetching: a thread reads the next batches while the current one is in use."""

import queue
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Generic, Self, TypeVar

from paropt_hpc._util.integers import whole_numbers

T = TypeVar("T")


class Prefetch(Generic[T]):
    """Iterate over `items`, which a thread reads ahead.

    An error in the thread is raised in the loop, after the items before it. Leaving the ``with``
    block ends the thread, also if items are left.

    Parameters
    ----------
    items : iterable
        From now on only the thread may use it.
    depth : int
        Largest number of items in the queue.

    Examples
    --------
    >>> with Prefetch(range(3)) as ahead:
    ...     print(*ahead)
    0 1 2
    """

    @whole_numbers
    def __init__(self, items: Iterable[T], depth: int = 2) -> None:
        if depth < 1:
            raise ValueError(f"depth must be at least 1, got {depth}")
        self._items = items
        self._queue: queue.Queue[tuple[T] | BaseException | None] = queue.Queue(depth)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._fetch, name="paropt-prefetch", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        while self._thread.is_alive():  # a full queue may block it
            with suppress(queue.Empty):
                self._queue.get(timeout=0.01)

    def __iter__(self) -> Iterator[T]:
        while (found := self._queue.get()) is not None:
            if isinstance(found, BaseException):
                raise found
            yield found[0]

    def _fetch(self) -> None:
        last: BaseException | None = None
        try:
            for item in self._items:
                self._queue.put((item,))
                if self._stop.is_set():
                    return
        except BaseException as error:
            last = error
        self._queue.put(last)
