"""Keeps the folder of the winning evaluation.

The winner is known only at the end. Until then each process keeps the folders of its own best
evaluations. A mark in them has the point, so that the end also finds those of earlier starts.
"""

import json
import math
import shutil
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util import nfs
from paropt_hpc.metaheuristics.objectives.evaluation_number import running_number
from paropt_hpc.runs.file_system_pauses import on_files

# The user may have worked in the folder of a result, so that one is never removed.
_CANDIDATE, _WINNER = ".paropt-candidate", ".paropt-winner"


class BestFolders:
    """The best folders of this process within `home`; any thread may call it.

    `signs` is -1 for each objective that is maximized. The winner of a `noisy` search is the point
    that is evaluated last. Unless it `removes` the other folders, it only marks the best ones.
    """

    def __init__(self, home: Path, signs: Sequence[float], *, noisy: bool, removes: bool) -> None:
        self._home, self._signs, self._noisy, self._removes = home, signs, noisy, removes
        self._best: dict[int, tuple[tuple[float, ...], Path]] = {}  # by objective
        self._lock = threading.Lock()

    def offer(self, folder: Path, row: NDArray[np.float64], values: Sequence[float]) -> bool:
        """Return whether the folder of a success is to be kept, in place of a worse one."""
        numbers, _ = running_number()
        number = numbers[0] if numbers and not isinstance(numbers[0], str) else math.inf
        violation = [max(0.0, one) for one in values[len(self._signs) :]]
        with self._lock:
            before = self._folders()
            for i, sign in enumerate(self._signs):
                score = (*violation, sign * values[i], number)
                if self._noisy or i not in self._best or score < self._best[i][0]:
                    self._best[i] = score, folder
            if is_kept := folder in self._folders():
                with suppress(OSError):
                    (folder / _CANDIDATE).write_text(json.dumps(row.tolist()))
            beaten = before - self._folders()
        for one in beaten:
            self._drop(one)
        return is_kept

    def _folders(self) -> set[Path]:
        return {folder for _, folder in self._best.values()}

    def _drop(self, folder: Path) -> None:
        with suppress(OSError):
            (folder / _CANDIDATE).unlink()
        if self._removes:
            on_files(lambda: shutil.rmtree(folder, ignore_errors=True))

    def settle(
        self, key_of: Callable[[list[float]], bytes], winners: Sequence[bytes]
    ) -> list[Path]:
        """Keep one folder for each of the winning points, drop the other candidates of all ranks.

        Returns these folders.
        """
        nfs.refresh(self._home)
        marks = [*self._home.glob(f"*/{_WINNER}")]
        # That of the search itself comes before that of a check.
        marks += sorted(self._home.glob(f"*/{_CANDIDATE}"), key=lambda one: one.match("check-*/*"))
        kept: dict[bytes, Path] = {}
        for mark in marks:
            with suppress(OSError, ValueError):
                if (key := key_of(json.loads(mark.read_bytes()))) in winners and key not in kept:
                    kept[key] = mark.rename(mark.with_name(_WINNER)).parent
            if mark.name == _CANDIDATE and mark.parent not in kept.values():
                self._drop(mark.parent)
        return [kept[key] for key in winners if key in kept]

    def forget_winners(self) -> None:
        """Take the marks from the results of another search, whose folders stay."""
        for mark in self._home.glob(f"*/{_WINNER}"):
            mark.unlink(missing_ok=True)
