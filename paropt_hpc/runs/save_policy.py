"""Decide when to save a checkpoint, by the time that it takes."""

import time
from collections.abc import Iterator
from contextlib import contextmanager


class SavePolicy:
    """Spreads checkpoints so that they take at most a `share` of the time; local.

    The first one, whose cost is not known yet, is exempt. At least `interval` seconds pass before
    each. Clocks differ, so only one rank may read `due`, and must inform the others.
    """

    def __init__(self, share: float = 0.01, interval: float = 30.0) -> None:
        self._share = share
        self._interval = interval
        self._start = self._last = time.monotonic()
        self._spent = self._cost = 0.0  # seconds, of all checkpoints and of the last one

    @property
    def due(self) -> bool:
        """Whether it is time for a checkpoint."""
        now = time.monotonic()
        paid = (now - self._start) * self._share >= self._spent + self._cost
        return paid and now - self._last >= self._interval

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Measure the time of the block, which saves a checkpoint."""
        begun = time.monotonic()
        yield
        self._last = time.monotonic()
        self._cost = self._last - begun
        self._spent += self._cost
