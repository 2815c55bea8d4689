"""Waits for child processes, with time limits that leave out a suspension of the job."""

import contextlib
import subprocess
from collections.abc import Callable, Sequence
from typing import Any

from paropt_hpc._util.stopwatch import Stopwatch

_SLICE = 0.1  # seconds


def countdown(seconds: float | None) -> Callable[[], float | None]:
    """Return a function that tells how long to block next: 0 after `seconds`, None without them."""
    if seconds is None:
        return lambda: None
    stopwatch = Stopwatch(2 * _SLICE)
    return lambda: min(_SLICE, max(0.0, seconds - stopwatch.read()))


def within(seconds: float | None, wait: Callable[[float | None], object]) -> bool:
    """Return whether `wait`, which takes a timeout, succeeds within `seconds`."""
    next_slice = countdown(seconds)
    while not wait(timeout := next_slice()):
        if timeout == 0:
            return False
    return True


def run_within(
    seconds: float, command: Sequence[str], **options: Any
) -> subprocess.CompletedProcess[Any]:
    """Do what `subprocess.run` does with a timeout; `options` are those of `subprocess.Popen`."""
    with subprocess.Popen(command, **options) as process:
        try:
            for timeout in iter(countdown(seconds), 0):
                with contextlib.suppress(subprocess.TimeoutExpired):
                    output = process.communicate(timeout=timeout)
                    return subprocess.CompletedProcess(command, process.returncode, *output)
            raise subprocess.TimeoutExpired(command, seconds)
        finally:
            process.kill()
