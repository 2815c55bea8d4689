"""The setting that PyPI's MPICH needs under ``srun --mpi=pmi2``.

Over UCX it publishes its address in lines that may be too long for Slurm, mostly on nodes with many
network adapters. Over libfabric they are short. Another build of MPICH may lack that module and
then cannot start, so no other library may see the setting.
"""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from paropt_hpc._util.subprocesses import run_within

NETMOD = "MPIR_CVAR_CH4_NETMOD"
#: Tells that ``paropt run`` has set `NETMOD`, and not the user.
MARK = "PAROPT_SET_NETMOD"
WORKAROUND = {NETMOD: "ofi", MARK: "1"}

_ASK = "from mpi4py import MPI; print(MPI.Get_library_version())"
_SECONDS = 60.0  # a cluster's file system may be slow


def is_used() -> bool:
    """Return whether mpi4py's library is that wheel; loads no MPI into this process."""
    return "pypi.org/p/mpich" in _version()


def is_file(library: Path) -> bool:
    """Return whether a ``libmpi`` is that of the wheel, which brings its own libfabric."""
    return (library.parent / "mpich" / "libfabric.so.1").exists()


def _version() -> str:
    """Return how mpi4py's library describes itself; empty if there is none."""
    if mpi := sys.modules.get("mpi4py.MPI"):
        return str(mpi.Get_library_version())
    command = [sys.executable, "-P", "-c", _ASK]
    environ = os.environ | {"MPI4PY_RC_INITIALIZE": "0"}
    pipes: dict[str, Any] = dict.fromkeys(("stdout", "stderr"), subprocess.PIPE)
    try:
        done = run_within(_SECONDS, command, env=environ, stdin=subprocess.DEVNULL, **pipes)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return os.fsdecode(done.stdout)
