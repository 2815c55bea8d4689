"""The clock of timeouts, which leaves out the time in which a job is suspended."""

import time


class Stopwatch:
    """Measures a wait that reads it at least once in `max_interval` seconds.

    A longer gap means that this process was stopped, as by ``scontrol suspend``, and with it the
    ranks that it waits for. So the gap counts as `max_interval` only.
    """

    def __init__(self, max_interval: float = 0.1) -> None:
        self._max_interval = max_interval
        self._seconds, self._read_at = 0.0, time.monotonic()

    def read(self) -> float:
        """Return the seconds since the start."""
        now = time.monotonic()
        self._seconds += min(now - self._read_at, self._max_interval)
        self._read_at = now
        return self._seconds
