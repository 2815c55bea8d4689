"""Say once that ``import torch`` has set RANK and WORLD_SIZE in a program that does not use us."""

import atexit
import itertools
import os
import sys
from contextlib import suppress
from pathlib import Path

SWITCH = "PAROPT_TORCH_ENV"

_ALL_PLUGINS = "TORCH_DEVICE_BACKEND_AUTOLOAD=0"
# Every use of the package imports one of these, and ``import torch`` none.
_SIGNS_OF_USE = [
    f"paropt_hpc.{name}" for name in ("comm", "kernels", "runs", "settings", "torch.muon")
]
_MAX_FILES = 200


class Notice:
    """The line of rank 0."""

    def __init__(self) -> None:
        self._pid: int | None = os.getpid()  # None after the line; forked children stay silent

    def of_variables(self, names: list[str], size: str) -> None:
        """Write it now if nothing suggests that the program uses us, and else decide at exit.

        Waiting for the exit in every case would leave a job silent that hangs or is killed.
        """

        def unless_used() -> None:
            if not any(name in sys.modules for name in _SIGNS_OF_USE):
                self._write(f"has set {', '.join(names)} for the launcher's {size} processes", True)

        if _is_torchrun():  # it replaces the variables for its workers
            return
        atexit.register(unless_used)
        if not _mentions_package():
            unless_used()

    def of_group(self, size: str | None, sets_rank: bool) -> None:
        """Write it when the processes join a group of another backend."""
        group = "in one torch.distributed group, by RANK and WORLD_SIZE"
        self._write(f"joins the launcher's {size} processes {group}", sets_rank)

    def _write(self, what: str, sets_rank: bool) -> None:
        switch = f"{SWITCH}=0, or for all plugins {_ALL_PLUGINS}" if sets_rank else _ALL_PLUGINS
        if self._pid == os.getpid():
            self._pid = None
            with suppress(OSError, ValueError, AttributeError):  # the program has closed stderr
                sys.stderr.write(f"paropt-hpc {what}; to switch this off, set {switch}\n")


def _is_torchrun() -> bool:
    launchers = {"torchrun", "torch.distributed.run", "torch.distributed.launch"}
    return any(Path(word).name in launchers for word in sys.orig_argv[:4])


def _mentions_package() -> bool:
    """Return whether the arguments, the script or the modules beside it have our name."""
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    if any("paropt" in word for word in sys.orig_argv[1:] if word != sys.argv[0]):
        return True
    if script is None:
        return False
    with suppress(OSError):
        beside = itertools.islice(Path(script).parent.glob("*.py"), _MAX_FILES)
        files = (Path(script), *beside)
        return any(file.is_file() and b"paropt" in file.read_bytes() for file in files)
    return False
