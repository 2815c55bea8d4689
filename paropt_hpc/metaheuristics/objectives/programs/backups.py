"""Notices files of the user that a program overwrites, and saves them.

A command does not tell which of its files are read and which are written. A changed file is not
restored, because the user may have edited it on purpose.
"""

import hashlib
import logging
import tempfile
import threading
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from paropt_hpc._util import nfs
from paropt_hpc.metaheuristics.objectives.errors import Fatal
from paropt_hpc.runs import replacing

_LOG = logging.getLogger(__name__)
_MAX_BYTES = 16 << 20  # of all files together; the smallest ones are held
_TAIL = 1 << 12  # bytes of the others, which tell whether they have only grown


def version(path: Path) -> tuple[int, int] | None:
    """Return size and time of a file, which tell whether it was written; None if it is missing."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns


def _tail(path: Path, end: int) -> bytes:
    with path.open("rb") as file:
        return file.read(end - file.seek(max(0, end - _TAIL)))


class Backups:
    """Holds the contents of files, to save them in `folder` when they change.

    Only `outputs` may change, since evaluations take turns to write them.
    """

    _lock = threading.Lock()
    _fault = ""
    _outputs: Collection[Path] = ()
    _tails: Mapping[Path, bytes] = {}

    def __init__(
        self, paths: Iterable[Path], folder: Path | None, outputs: Collection[Path] = ()
    ) -> None:
        self._folder = folder
        self._outputs = outputs
        self._versions = {path: now for path in paths if path.is_file() and (now := version(path))}
        self._contents: dict[Path, bytes] = {}
        self._tails = tails = {}
        room = _MAX_BYTES
        for path, (size, _) in sorted(self._versions.items(), key=lambda item: item[1]):
            with suppress(OSError):
                if (room := room - size) >= 0:
                    self._contents[path] = path.read_bytes()
                else:
                    tails[path] = _tail(path, size)

    def check(self) -> None:
        """Raise Fatal once a file has changed, which the evaluations would pass to each other."""
        self.save_changed()
        if self._fault:
            raise Fatal(self._fault)

    def save_changed(self, *, refresh: bool = False) -> None:
        """Save each file that has lost its contents, once.

        A change on another node may show only a minute later. So the last call must `refresh`,
        which would be too slow for each evaluation.
        """
        with self._lock:
            for path, before in list(self._versions.items()):
                if refresh:
                    nfs.refresh(path)
                if version(path) == before or self._is_intact(path, before[0]):
                    continue
                text = f"{path} has changed during an evaluation{self._save(path)}"
                del self._versions[path]
                if path not in self._outputs:
                    text += "; if the program writes it, list it in objective.copies"
                    self._fault = self._fault or text
                if refresh or path in self._outputs:  # no evaluation reports it
                    _LOG.warning("%s", text)

    def _is_intact(self, path: Path, size: int) -> bool:
        """Return whether a file that had this size has at most been appended to."""
        with suppress(OSError, KeyError), path.open("rb") as file:
            if path in self._tails:
                return path.stat().st_size > size and _tail(path, size) == self._tails[path]
            return file.read(len(self._contents[path])) == self._contents[path]
        return False

    def _save(self, path: Path) -> str:
        if (contents := self._contents.get(path)) is None:
            return ""
        folder = self._folder or Path(tempfile.mkdtemp(prefix="paropt-"))
        copy = folder / f"original-{hashlib.sha256(contents).hexdigest()[:8]}-{path.name}"
        with replacing(copy) as file:
            file.write(contents)
        return f", its earlier contents are in {copy}"
