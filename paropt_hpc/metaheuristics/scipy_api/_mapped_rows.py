"""Pairs the results of a user's `map` with their rows.

A sampler calls `map` from several threads at once. Many pools are not made for that, and return a
result to whichever call asks first. So each result carries its row, and is passed on to its owner.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np

from paropt_hpc.metaheuristics.objectives.evaluation import Results
from paropt_hpc.metaheuristics.space import Rows


def _with_row(objective: Callable[[Rows], Results], rows: Rows) -> tuple[bytes, Results]:
    return np.asarray(rows, np.float64).tobytes(), objective(rows)


class MatchingMap:
    """Evaluates rows by a function like `map`; any thread may call it.

    A row gets the result `missing` if no running call can return its own anymore.
    """

    def __init__(
        self, map_like: Callable[..., Any], objective: Callable[[Rows], Results], missing: Results
    ) -> None:
        self._map, self._missing = partial(map_like, partial(_with_row, objective)), missing
        self._changed = threading.Condition()
        self._calls = 0  # of `map` that have not ended
        self._arrived: dict[bytes, list[Results]] = {}

    def __call__(
        self, rows: list[Rows], may_start: Callable[[], bool]
    ) -> Iterator[tuple[int, Results]]:
        """Yield the index and results of each row, as soon as `map` returns them."""
        if not may_start():
            return
        places: dict[bytes, list[int]] = {}
        for index, row in enumerate(rows):
            places.setdefault(row.tobytes(), []).append(index)
        with self._calling():
            answers = self._map(rows)
            # A list has nothing left to cancel, and a sampler's call may hold results of others.
            can_stop = isinstance(answers, Iterator) and len(rows) > 1
            for key, results in answers:
                if places.get(key):
                    yield places[key].pop(0), results
                else:
                    with self._changed:
                        self._arrived.setdefault(key, []).append(results)
                if can_stop and not may_start():
                    return  # an executor cancels the rest when its iterator is dropped
        for key, indices in places.items():
            for index in indices:
                yield index, self._take(key)

    @contextmanager
    def _calling(self) -> Iterator[None]:
        with self._changed:
            self._calls += 1
        try:
            yield
        finally:
            with self._changed:
                self._calls -= 1
                self._changed.notify_all()

    def _take(self, key: bytes) -> Results:
        with self._changed:
            self._changed.wait_for(lambda: key in self._arrived or not self._calls)
            found = self._arrived.pop(key, [self._missing])
            if found[1:]:  # a noisy function is repeated
                self._arrived[key] = found[1:]
            return found[0]
