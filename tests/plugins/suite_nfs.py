"""A model of Linux's NFS client, whose cache never expires; `make test-cluster` has the real one.

It remembers that a name is missing, and the status of a file. Opening a file asks for its status
again. Opening or changing a folder drops the names in it that have come, gone or been replaced.
"""

import builtins
import errno
import io
import os
import stat
from contextlib import contextmanager
from pathlib import Path

import pytest

_LSTAT = os.lstat
_WRITING = os.O_WRONLY | os.O_RDWR


def _on_server(path):
    try:
        return _LSTAT(path)
    except (FileNotFoundError, NotADirectoryError):
        return None


class NfsClient:
    """Makes this process a client of all that is below `top`. Its children are other hosts."""

    def __init__(self, top, monkeypatch):
        self._top = Path(top)
        self._known = {}  # the status of each path; None if it is missing
        self._written = set()  # a host knows its own changes
        self._is_on = True
        for name in "stat", "lstat":
            monkeypatch.setattr(os, name, self._asking(getattr(os, name)))
        for name in "scandir", "listdir":
            monkeypatch.setattr(os, name, self._opening(getattr(os, name)))
        for module in os, io, builtins:
            monkeypatch.setattr(module, "open", self._opening(module.open))
        for name in "mkdir", "rmdir", "unlink", "rename", "replace":
            monkeypatch.setattr(os, name, self._changing(getattr(os, name)))

    @contextmanager
    def elsewhere(self):
        """Let the block act as another host."""
        self._is_on = False
        try:
            yield
        finally:
            self._is_on = True

    def _path(self, name, options):
        """Return None for what the cache has no part in."""
        is_plain = isinstance(name, str | os.PathLike) and options.get("dir_fd") is None
        if not (self._is_on and is_plain):
            return None
        path = Path(os.path.abspath(name))  # noqa: PTH100  (resolve would ask the cache)
        return path if path.is_relative_to(self._top) else None

    def _look_up(self, path):
        for one in *reversed(path.parents), path:
            if self._top in one.parents:
                if one not in self._known or one in self._written:
                    self._known[one] = _on_server(one)
                if self._known[one] is None:
                    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))

    def _revalidate(self, path):
        self._known.pop(path, None)
        for one in [one for one in self._known if one.parent == path]:
            then, now = self._known[one], _on_server(one)
            if not (then and now and then.st_ino == now.st_ino):
                self._known = {k: v for k, v in self._known.items() if not k.is_relative_to(one)}

    def _asking(self, real):
        def ask(name, **options):
            path = self._path(name, options)
            if path is None or path == self._top:
                return real(name, **options)
            self._look_up(path)
            status = self._known[path]
            return real(name, **options) if stat.S_ISLNK(status.st_mode) else status

        return ask

    def _opening(self, real):
        def opened(name=".", *arguments, **options):
            if path := self._path(name, options):
                mode = arguments[0] if arguments else options.get("mode", "r")
                if mode & _WRITING if isinstance(mode, int) else set(mode) & set("wax+"):
                    self._written.add(path)
                    path = path.parent
                self._look_up(path)
                self._revalidate(path)
            return real(name, *arguments, **options)

        return opened

    def _changing(self, real):
        def change(*arguments, **options):
            paths = [path for one in arguments if (path := self._path(one, options))]
            for path in paths:
                self._look_up(path.parent)
            try:
                return real(*arguments, **options)
            finally:
                for path in paths:
                    self._revalidate(path.parent)

        return change


@pytest.fixture
def nfs_client():
    """Return a function that makes this process a client of a folder, until the test ends."""
    with pytest.MonkeyPatch.context() as patch:
        yield lambda top: NfsClient(top, patch)
