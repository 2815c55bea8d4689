"""A fault at the n-th call that concerns a folder, for the property of the store."""

import errno
import io
import os
import shutil
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from paropt_hpc.runs import file_errors

_BY_PATH = "stat listdir scandir open mkdir replace rename unlink rmdir link".split()  # noqa: SIM905
_BY_DESCRIPTOR = "fsync", "pread", "preadv", "pwrite", "truncate"
PASSING = "an error", "a lost reply"
FAULTS = (*PASSING, "no permission", "a server that stays away", "a kill")


@contextmanager
def fault_at(folder, fault, number):
    """Yield an object whose `calls` counts them; that of this number is the first to fail."""
    seen = SimpleNamespace(calls=0, slept=0.0)

    def sleep(_):
        seen.slept += 600

    def faulty(real, takes_path):
        def call(subject=".", *arguments, **options):
            is_inside = str(subject).startswith(str(folder)) or options.get("dir_fd") is not None
            if takes_path and not is_inside:
                return real(subject, *arguments, **options)
            seen.calls += 1
            lasts = fault in ("a kill", "a server that stays away")
            if not (seen.calls == number or (lasts and seen.calls > number)):
                return real(subject, *arguments, **options)
            if fault == "a lost reply" and real.__name__ not in ("open", "scandir"):
                real(subject, *arguments, **options)
            # After a kill no call has an effect, so nothing clears up.
            code = {"no permission": errno.EACCES, "a kill": errno.EROFS}.get(fault, errno.EIO)
            raise OSError(code, os.strerror(code))

        return call

    with pytest.MonkeyPatch.context() as patch:
        clock = SimpleNamespace(sleep=sleep, monotonic=lambda: seen.slept)
        patch.setattr(file_errors, "time", clock)
        patch.setattr(io, "open", faulty(io.open, True))
        for name in *_BY_PATH, *_BY_DESCRIPTOR:
            patch.setattr(os, name, faulty(getattr(os, name), name in _BY_PATH))
        yield seen


def contents(folder, names):
    return {name: (folder / name).read_text() for name in names}


def write_users_files(folder, names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    return contents(folder, names)


def files_below(folder):
    return {one: one.read_bytes() for one in folder.rglob("[!.]*") if one.is_file()}


def _linked_by(link):
    def bring(source, target):
        if source.is_dir():
            shutil.copytree(source, target, copy_function=link)
        else:
            link(source, target)

    return bring


# The ways in which a user brings a checkpoint into another folder without copying it.
LINKS = {
    "a link": os.symlink,
    "links to its files": _linked_by(os.symlink),
    "hard links": _linked_by(os.link),
}
