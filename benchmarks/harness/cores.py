"""The cores under a timing: one for each test host, and what a hypervisor takes of them."""

import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import mean, median

__all__ = ["pin", "quiet", "quiet_mean", "with_steal"]

_STEAL = 8  # its column in /proc/stat


def pin(number: int) -> None:
    """Bind all threads of this process to one core, since a real host cannot borrow another's."""
    cores = sorted(os.sched_getaffinity(0))
    for thread in Path("/proc/self/task").iterdir():
        os.sched_setaffinity(int(thread.name), {cores[number % len(cores)]})


def with_steal(measure: Callable[[], float]) -> tuple[float, float]:
    """Return a measurement, and how many cores the hypervisor withheld in the mean."""
    began, before = time.perf_counter(), _stolen_seconds()
    found = measure()
    return found, (_stolen_seconds() - before) / (time.perf_counter() - began)


def quiet(turns: Sequence[Sequence[float]]) -> list[float]:
    """Return the results of `with_steal` that have at most the median steal."""
    limit = median(steal for _, steal in turns)
    return [found for found, steal in turns if steal <= limit]


def quiet_mean(turns: Sequence[Sequence[float]]) -> float:
    """Return the mean of the `quiet` results.

    A median of the times would also drop the work that a method does only in some steps.
    """
    return mean(quiet(turns))


def _stolen_seconds() -> float:
    return int(Path("/proc/stat").read_text().split()[_STEAL]) / os.sysconf("SC_CLK_TCK")
