"""The requests of this process to a file server, which may pause at any of them."""

import builtins
import io
import os
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

_OF_OS = "open", "stat", "scandir", "listdir", "mkdir", "rmdir", "unlink", "rename", "replace"


class Request(NamedTuple):
    call: str
    name: str  # the last part of the path
    timeout: float  # of the ranks' collectives at that time


@contextmanager
def requests(folder, comm):
    """Yield a list that gets the calls for paths in a folder, or relative to an open folder."""
    found = []

    def noting(call, real):
        def noted(path=".", *arguments, **options):
            if isinstance(path, str | os.PathLike):
                is_relative = options.get("dir_fd") is not None
                if is_relative or Path(path).absolute().is_relative_to(folder):
                    found.append(Request(call, Path(path).name, comm.timeout))
            return real(path, *arguments, **options)

        return noted

    with pytest.MonkeyPatch.context() as patch:
        for owner, call in *((os, call) for call in _OF_OS), (io, "open"), (builtins, "open"):
            patch.setattr(owner, call, noting(call, getattr(owner, call)))
        yield found


def impatient(found):
    """Return the requests during which the other ranks would not wait for half an hour."""
    return [one for one in found if one.timeout < 1800]


def names(found, call, ending):
    return [one.name for one in found if one.call == call and one.name.endswith(ending)]
