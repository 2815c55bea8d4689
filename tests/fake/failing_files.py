"""A file system that answers with errors, under the `pathlib` of Python 3.14, which hides them."""

import errno
import io
import os
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

from paropt_hpc.runs import file_errors

_CALLS = "stat", "listdir", "scandir", "open", "mkdir", "replace", "rename", "unlink", "rmdir"


class FailingFiles:
    """Counts the calls on paths in a folder, and fails those that `fail` has chosen."""

    def __init__(self, monkeypatch, folder):
        self._folder = str(folder)
        self.slept = 0.0
        self.heal()
        for owner, name in [(io, "open"), *((os, name) for name in _CALLS)]:
            monkeypatch.setattr(owner, name, self._failing(getattr(owner, name)))
        real_glob = Path.glob

        def glob(path, pattern):
            with suppress(OSError):
                yield from real_glob(path, pattern)

        monkeypatch.setattr(Path, "glob", glob)
        monkeypatch.setattr(Path, "exists", lambda path: os.path.exists(path))  # noqa: PTH110
        monkeypatch.setattr(Path, "is_file", lambda path: os.path.isfile(path))  # noqa: PTH113
        monkeypatch.setattr(Path, "is_dir", lambda path: os.path.isdir(path))  # noqa: PTH112
        clock = SimpleNamespace(sleep=self._sleep, monotonic=lambda: self.slept)
        monkeypatch.setattr(file_errors, "time", clock)

    def fail(self, code=errno.EIO, *, name="", after=0, times=float("inf")):
        """Let `times` calls on paths that contain `name` fail, once `after` have succeeded."""
        self._code, self._name, self._first, self._end = code, name, after, after + times
        self.calls = 0

    def heal(self):
        self.fail(times=0)

    def _sleep(self, seconds):
        self.slept += seconds

    def _failing(self, real):
        def call(path=".", *arguments, **options):
            if str(path).startswith(self._folder) and self._name in str(path)[len(self._folder) :]:
                self.calls += 1
                if self._first < self.calls <= self._end:
                    raise OSError(self._code, os.strerror(self._code), str(path))
            return real(path, *arguments, **options)

        return call
