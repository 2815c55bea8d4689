"""Runs commands side by side, each with a deadline and a log."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from children import descendants_of

STACK_SECONDS = 1  # for the processes of a late check to print their stacks


class Check(NamedTuple):
    """A command that passes or fails. In its words, {folder} stands for a folder of its own."""

    name: str
    part: str
    words: Sequence[str]
    kind: str = "tests"  # how verdicts.py reads its output
    cores: int = 1
    seconds: float = 20  # a guess, which decides the order
    deadline: float = 150
    lacks: str = ""  # why this machine cannot run it
    variables: Mapping[str, str] = {}


class Ended(NamedTuple):
    """A check whose processes have ended; it has no status if they have never started."""

    check: Check
    folder: Path
    status: int | None = None
    seconds: float = 0
    is_late: bool = False

    def output(self) -> str:
        log = self.folder / "log"
        return log.read_text("utf-8", "replace") if log.exists() else ""


class Running:
    def __init__(self, check: Check, folder: Path, environment: Mapping[str, str], end: float):
        self.check, self.folder, self.began = check, folder, time.monotonic()
        self.deadline, self.aborted = min(self.began + check.deadline, end), []
        folder.mkdir(parents=True)
        with (folder / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [word.replace("{folder}", str(folder)) for word in check.words],
                env={**environment, **check.variables, "PYTHONFAULTHANDLER": "1"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def ended(self) -> Ended | None:
        """Return the result if there is one; stop the processes if they are late."""
        status, now = self.process.poll(), time.monotonic()
        if self.aborted and now > self.deadline + STACK_SECONDS:
            self._send(signal.SIGKILL, [*self.aborted, *self._processes()])
            return Ended(self.check, self.folder, -signal.SIGKILL, now - self.began, is_late=True)
        if self.aborted:
            return None
        if status is not None:
            return Ended(self.check, self.folder, status, now - self.began)
        if now > self.deadline:
            self.aborted, self.deadline = self._processes(), now
            # Python prints its stacks on this signal, and mpiexec must live to pass them on.
            self._send(signal.SIGABRT, filter(_is_python, self.aborted))
        return None

    def _processes(self) -> list[int]:
        pid = self.process.pid
        return [pid, *descendants_of(pid)] if self.process.poll() is None else []

    def _send(self, number: int, pids) -> None:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)
        self.process.poll()


def _is_python(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/exe").readlink().name.startswith("python")
    return False


def side_by_side(
    checks: Sequence[Check], cores: int, limit: float, work: Path, environment: Mapping[str, str]
) -> Iterator[Ended]:
    """Yield each check as it ends. The longest start first, and none after `limit` seconds."""
    waiting, running = sorted(checks, key=lambda one: -one.seconds), []
    end = time.monotonic() + limit
    while running or (waiting and time.monotonic() < end):
        free = cores - sum(one.check.cores for one in running)
        # In strict order, or narrow checks would keep a wide one waiting to the end.
        if waiting and time.monotonic() < end and min(waiting[0].cores, cores) <= free:
            folder = work / (check := waiting.pop(0)).name
            try:
                running.append(Running(check, folder, environment, end))
            except OSError as error:
                (folder / "log").write_text(f"it cannot be started: {error}\n")
                yield Ended(check, folder)
            continue
        time.sleep(0.02)
        for one in running.copy():
            if ended := one.ended():
                running.remove(one)
                yield ended
    yield from (Ended(check, work / check.name) for check in waiting)
