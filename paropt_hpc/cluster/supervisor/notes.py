"""What one start of a job tells the next: a hidden file beside the log."""

import contextlib
import json
import logging
import zlib
from collections.abc import Sequence
from pathlib import Path

from paropt_hpc.cluster.supervisor.decisions import ZeroExit
from paropt_hpc.errors import DataError
from paropt_hpc.runs import write_atomically

__all__ = ["Notes", "notes_path"]

_log = logging.getLogger(__name__)


def notes_path(folder: Path, job: str, command: Sequence[str]) -> Path:
    """Return the file for one command of a job; a batch script may run several."""
    return folder / f".paropt-{job}-{zlib.crc32(json.dumps([*command]).encode()):08x}.json"


class Notes:
    """The notes in a file. Losing them costs a further start of the program, and no result."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.status: int | None = None  # of a program that has ended under a standby
        self.zero_exits: list[ZeroExit] = []
        with contextlib.suppress(OSError, ValueError, TypeError, LookupError):
            stored = json.loads(path.read_bytes())
            self.zero_exits = [ZeroExit(*map(float, one)) for one in stored["zero_exits"]]
            self.status = None if stored["status"] is None else int(stored["status"])

    def save(self) -> None:
        """Write the notes."""
        text = json.dumps({"status": self.status, "zero_exits": self.zero_exits})
        try:
            write_atomically(self.path, text)
        except DataError as error:
            _log.warning("%s", error)

    def remove(self) -> None:
        """Forget the notes, and delete the file."""
        self.status, self.zero_exits = None, []
        with contextlib.suppress(OSError):
            self.path.unlink()
