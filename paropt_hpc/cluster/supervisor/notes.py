"""What one start of a job tells the next: a hidden file beside the log."""

import contextlib
import json
import logging
import zlib
from collections.abc import Sequence
from pathlib import Path

from paropt_hpc import _nfs
from paropt_hpc.cluster.supervisor.decisions import ZeroExit
from paropt_hpc.errors import DataError
from paropt_hpc.runs import replacing

_log = logging.getLogger(__name__)


def notes_path(folder: Path, job: str, command: Sequence[str]) -> Path:
    """Return the file for one command of a job; a batch script may run several."""
    return folder / f".paropt-{job}-{zlib.crc32(json.dumps([*command]).encode()):08x}.json"


class RestartState:
    """The notes in a file. Losing them costs a further start of the program, and no result."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.status: int | None = None  # of a program that has ended under a standby, or late
        self.zero_exits: list[ZeroExit] = []
        self.saves: list[ZeroExit] = []  # those whose end has followed the signal
        self.too_late: int | None = None  # the last restart that had no time for the program
        _nfs.refresh(path)  # the last start may have had other nodes
        with contextlib.suppress(OSError, ValueError, TypeError, LookupError):
            stored = json.loads(path.read_bytes())
            self.zero_exits = [ZeroExit(*map(float, one)) for one in stored["zero_exits"]]
            self.status = None if stored["status"] is None else int(stored["status"])
            self.saves = [ZeroExit(*map(float, one)) for one in stored["saves"]]
            self.too_late = None if stored["too_late"] is None else int(stored["too_late"])

    def save(self) -> None:
        """Write the notes."""
        names = "status", "zero_exits", "saves", "too_late"
        text = json.dumps({name: getattr(self, name) for name in names})
        try:
            with replacing(self.path) as file:  # no retries, which could outlast the time limit
                file.write(text.encode())
        except DataError as error:
            _log.warning("%s", error)

    def remove(self) -> None:
        """Forget the notes, and delete the file."""
        self.status, self.zero_exits = None, []
        self.saves = []
        self.too_late = None
        with contextlib.suppress(OSError):
            self.path.unlink()
