"""The point that each group is evaluating, in a hidden file of the run folder.

Nothing can isolate a solver that uses MPI. If it aborts at a point, only this file names it.

The file stays open, and each note overwrites the last one in the page cache. So the file server
hears of it only when the kernel writes back, or when the process has ended.
"""

import json
import logging
import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from paropt_hpc.comm.network.node_layout import ranks_text
from paropt_hpc.metaheuristics.objectives.evaluation import SLOW_CALL
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.runs.file_errors import listing, read_if_exists

_log = logging.getLogger(__name__)
_NAME = ".running-{}.json"
_MIN_CALLS = 5  # before a function counts as quick; its first points may have got a penalty
_CALLS_AFTER_SLOW = 100  # that are noted, since many quick penalties can hide a slow solver


class _Note(BaseModel):
    ranks: tuple[int, ...]
    x: str


@dataclass(eq=False)
class NotedCalls:
    """Keeps a note during each call of a function that has not proved quick; on a leader."""

    #: takes the index of a constraint, or None for the objective, and rows
    call: Callable[[int | None, Rows], Any]
    #: returns the points of rows as text
    describe: Callable[[Rows], str]
    folder: Path
    #: the members of the group
    ranks: Sequence[int]

    def __post_init__(self) -> None:
        self.ranks = sorted(self.ranks)
        # Absolute, since a solver may change directory.
        self._path = self.folder.absolute() / _NAME.format(self.ranks[0])
        self._notes_all = False
        with suppress(OSError):
            self._notes_all = self._path.exists()  # the last job has ended amid its search
        self._file: int | None = None
        self._length = 0  # of the longest note
        self._calls: Counter[int | None] = Counter()
        self._seconds: dict[int | None, float] = defaultdict(float)
        self._noted_until: dict[int | None, int] = defaultdict(lambda: _MIN_CALLS)

    def __call__(self, constraint: int | None, rows: Rows) -> Any:
        """Call the function, or the constraint with this number."""
        calls = self._calls[constraint]
        is_quick = self._seconds[constraint] < calls * SLOW_CALL
        if is_quick and calls >= self._noted_until[constraint] and not self._notes_all:
            return self._timed(constraint, rows)
        self._write(json.dumps({"ranks": self.ranks, "x": self.describe(rows)}))
        try:
            return self._timed(constraint, rows)
        finally:
            self._write("null")

    def _write(self, note: str) -> None:
        self._length = max(self._length, len(note))
        # Only rank 0 has to reach the folder. No fsync: the node outlives its solver.
        with suppress(OSError):
            if self._file is None:
                self._file = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
            os.pwrite(self._file, note.ljust(self._length).encode(), 0)

    def close(self) -> None:
        """Remove the file; the next note creates another."""
        if (file := self._file) is not None:
            self._file = None
            with suppress(OSError):
                os.close(file)
            with suppress(OSError):
                self._path.unlink()

    def _timed(self, constraint: int | None, rows: Rows) -> Any:
        begun = time.perf_counter()
        value = self.call(constraint, rows)
        seconds = time.perf_counter() - begun
        self._seconds[constraint] += seconds
        self._calls[constraint] += 1
        if seconds >= SLOW_CALL:
            self._noted_until[constraint] = self._calls[constraint] + _CALLS_AFTER_SLOW
        return value


def report_running_points(folder: Path) -> None:
    """Log and remove the notes that a crash has left, before any rank writes a new one."""
    notes = []
    for path in listing(folder, _NAME.format("[0-9]*")):
        content = read_if_exists(path) or b""
        try:
            if (note := json.loads(content)) is not None:  # or the group was between two calls
                notes.append(_Note.model_validate(note))
        except ValueError:  # the crash may have cut it short
            _log.warning("%s is damaged, so the point that its group was running is unknown", path)
        with suppress(OSError):
            path.unlink()
    if notes:
        notes.sort(key=lambda note: note.ranks)
        _log.warning(
            "the last job ended during these evaluations, which may be tried again; if a point "
            "crashes the solver, let f return NaN there, and resume:\n%s",
            "\n".join(f"  rank {ranks_text(note.ranks)}: x = {note.x}" for note in notes),
        )
