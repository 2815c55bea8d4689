"""Makes ``import mpi4py.MPI`` raise an ImportError wherever MPI cannot be used.

mpi4py is installed with this package, and callers such as Lightning import it whenever it is
installed. Without a library its wheels raise RuntimeError. With a library that cannot start,
``MPI_Init`` ends the process and returns no error. So a process that no launcher has started lets
a child process try first.
"""

import functools
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

from paropt_hpc._util import launcher_env

TRIAL_SECONDS = 60.0  # generous: a login node may be slow, and the result is then a single process

# Launchers that tell no rank in a variable of `launcher_env`, but MPI still finds the other ranks.
_CONNECTIONS = ("PMI_FD", "PMI_PORT", "ALPS_APP_PE", "MPIRUN_RANK", "MPI_DRANK", "MP_CHILD")
_BEGUN, _RETURNED = "MPI_Init is called", "MPI_Init has returned"
# The importing process can get an exception by itself; only an abort or a hang counts here.
_TRIAL = f"""
import sys
sys.path[:] = sys.argv[1:]
print({_BEGUN!r}, flush=True)
try:
    import mpi4py.MPI
finally:
    print({_RETURNED!r}, flush=True)
"""


class NoLibraryError(ImportError, RuntimeError):
    """The error of mpi4py, for callers that expect either type."""


class BrokenLibraryError(NoLibraryError):
    """There is an MPI library, but starting it would end the process."""


class Finder:
    """Stands in ``sys.meta_path`` before the finders of ``mpi4py.MPI``."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> None:
        """Raise if ``mpi4py.MPI`` cannot be used; else leave it to the other finders."""
        if name != "mpi4py.MPI":
            return
        spec = _spec_of_wheel(name, path, target) or PathFinder.find_spec(name, path)
        if spec is not None and _starts_alone() and (why := _defect()):
            raise BrokenLibraryError(f"the MPI library cannot start: {why}")


def _spec_of_wheel(name: str, path: Any, target: Any) -> ModuleSpec | None:
    """Ask the finder with which a wheel of mpi4py chooses the module for the library."""
    for finder in sys.meta_path:
        if getattr(finder, "__module__", "").startswith("mpi4py."):
            try:
                return finder.find_spec(name, path, target)
            except RuntimeError as error:
                raise NoLibraryError(*error.args) from error
    return None


def _starts_alone() -> bool:
    """Return whether the import starts MPI without a launcher; a child would take a rank's seat."""
    setting = os.environ.get("MPI4PY_RC_INITIALIZE") or sys.modules["mpi4py"].rc.initialize
    starts = str(setting).lower() not in ("0", "false", "no", "off", "n")
    return starts and not _is_launched(os.environ)


def _is_launched(environ: Mapping[str, str]) -> bool:
    own = launcher_env.own(environ)
    return launcher_env.find(environ) is not None or any(name in own for name in _CONNECTIONS)


@functools.cache
def _defect() -> str:
    """Start MPI in a child process; return why that fails, or nothing."""
    if not sys.executable or getattr(sys, "frozen", False):  # there is no Python to start
        return ""
    from paropt_hpc._util.subprocesses import run_within

    command = [sys.executable, "-c", _TRIAL, *map(str, sys.path)]
    try:
        # A file: a daemon of the library may keep a pipe open for long.
        with tempfile.TemporaryFile() as output:
            streams: dict[str, Any] = dict.fromkeys(("stdout", "stderr"), output)
            done = run_within(TRIAL_SECONDS, command, stdin=subprocess.DEVNULL, **streams)
            output.seek(0)
            text = output.read().decode(errors="replace")
    except subprocess.TimeoutExpired:
        return f"MPI_Init does not return within {TRIAL_SECONDS:g} s"
    except OSError:  # no trial is possible here
        return ""
    if _RETURNED in text or _BEGUN not in text:  # an embedding program is no Python
        return ""
    said = _first_error_line(text.partition(_BEGUN)[2])
    return f"MPI_Init ends the process with status {done.returncode}{said}"


def _first_error_line(text: str) -> str:
    """Return the first line that the library has printed, without host and source file."""
    line = next((line for line in text.splitlines() if line.strip("-* ")), "")
    words = re.sub(r"^\[.*\] (\w+: )?| in file .*", "", line).strip()
    return f" ({words[:200]})" if words else ""
