"""Files that stay open between reads, since each open is a request to the metadata server."""

import io
import math
import os
import resource
import threading
import weakref
from pathlib import Path
from typing import Any

_RECENT = 4  # a rank's arrays are in its own file, its node leader's and rank 0's


class OpenFiles:
    """Keeps the files that were used last, and those that are pinned; local.

    A file is closed once it is neither kept nor being read, at the latest with this object.
    """

    def __init__(self) -> None:
        self._pinned: dict[Path, _Descriptor] = {}
        self._recent: dict[Path, _Descriptor] = {}  # the oldest first
        self._identities: dict[Path, os.stat_result] = {}
        self._is_closed = False
        self._mutex = threading.Lock()

    def open(self, path: Path, *, pin: bool = False) -> io.BufferedReader:
        """Return a reader with a position of its own. It pins only if descriptors are plentiful."""
        with self._mutex:
            descriptor = self._pinned.get(path) or self._recent.pop(path, None) or self._new(path)
            if not (self._is_closed or path in self._pinned):
                kept = self._pinned if pin and self._has_room(descriptor) else self._recent
                kept[path] = descriptor
            if len(self._recent) > _RECENT:
                del self._recent[next(iter(self._recent))]
        return io.BufferedReader(_Cursor(descriptor))

    def pin(self, path: Path) -> None:
        """Keep a file open, however few descriptors are left."""
        self._pinned[path] = (
            self._pinned.get(path) or self._recent.pop(path, None) or self._new(path)
        )

    def discard(self, path: Path) -> None:
        """Close a file after an error, so that the next use opens it anew."""
        with self._mutex:
            self._pinned.pop(path, None)
            self._recent.pop(path, None)

    def close(self) -> None:
        """Close all files. A later read opens its file anew, and does not keep it."""
        self._is_closed = True
        self._pinned.clear()
        self._recent.clear()

    def _new(self, path: Path) -> "_Descriptor":
        descriptor = _Descriptor(path)
        found = os.fstat(descriptor.number)
        if not os.path.samestat(found, self._identities.setdefault(path, found)):
            raise OSError("a job has replaced it while it was read")
        return descriptor

    def _has_room(self, descriptor: "_Descriptor") -> bool:
        """Take a quarter of the descriptors at most, and none once half of them are in use."""
        soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        limit = math.inf if soft == resource.RLIM_INFINITY else soft
        return len(self._pinned) < limit / 4 and descriptor.number < limit / 2


class _Descriptor:
    """Closes a file when the last reference ends."""

    def __init__(self, path: Path) -> None:
        self.number = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self.number)


class _Cursor(io.RawIOBase):
    """Reads an open file at a position of its own, so threads and forks do not disturb it."""

    def __init__(self, descriptor: _Descriptor) -> None:
        self._descriptor: _Descriptor | None = descriptor
        self._position = 0

    def fileno(self) -> int:
        if self._descriptor is None:
            raise ValueError("the file is closed")
        return self._descriptor.number

    def close(self) -> None:
        self._descriptor = None
        super().close()

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if whence == os.SEEK_END:
            offset += os.fstat(self.fileno()).st_size
        elif whence == os.SEEK_CUR:
            offset += self._position
        self._position = offset
        return offset

    def readinto(self, buffer: Any) -> int:
        count = os.preadv(self.fileno(), [buffer], self._position)
        self._position += count
        return count
