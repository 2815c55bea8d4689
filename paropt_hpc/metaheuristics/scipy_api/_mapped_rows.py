"""Pairs the results of a user's `map` with their rows.

A sampler calls `map` from several threads at once. Many pools are not made for that, and return a
result to whichever call asks first. So each result carries its row, and is passed on to its owner.
"""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import BrokenExecutor
from functools import partial
from itertools import takewhile
from typing import Any

import numpy as np

from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Results
from paropt_hpc.metaheuristics.space import Rows


def _with_row(objective: Objective, rows: Rows) -> tuple[bytes, Results]:
    return np.asarray(rows, np.float64).tobytes(), objective(rows)


class MatchingMap:
    """Evaluates rows by a function like `map`; any thread may call it.

    A row gets the result `missing` if no running call can return its own anymore.
    """

    def __init__(
        self, map_like: Callable[..., Any], objective: Objective, missing: Results
    ) -> None:
        self._map, self._missing = partial(map_like, partial(_with_row, objective)), missing
        self._changed = threading.Condition()
        self._calls = 0  # of `map` that have not ended
        self._arrived: dict[bytes, list[Results]] = {}

    def __call__(self, rows: list[Rows]) -> Iterator[Results]:
        keys = [row.tobytes() for row in rows]
        with self._changed:
            self._calls += 1
        try:
            for key, results in self._map(rows):
                with self._changed:
                    self._arrived.setdefault(key, []).append(results)
        except BrokenExecutor:
            yield from map(self._take, takewhile(self._arrived.__contains__, keys))
            raise
        finally:
            with self._changed:
                self._calls -= 1
                self._changed.notify_all()
        yield from map(self._take, keys)

    def _take(self, key: bytes) -> Results:
        with self._changed:
            self._changed.wait_for(lambda: key in self._arrived or not self._calls)
            found = self._arrived.pop(key, [self._missing])
            if found[1:]:  # a noisy function is repeated
                self._arrived[key] = found[1:]
            return found[0]
