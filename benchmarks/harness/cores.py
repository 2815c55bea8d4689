"""The cores under a timing: one for each test host, and what a hypervisor takes of them."""

import os
import time
from collections.abc import Callable
from pathlib import Path

__all__ = ["pin", "with_steal"]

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


def _stolen_seconds() -> float:
    return int(Path("/proc/stat").read_text().split()[_STEAL]) / os.sysconf("SC_CLK_TCK")
