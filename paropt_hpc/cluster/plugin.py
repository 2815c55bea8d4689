"""How srun reaches the MPI library of this environment."""

import contextlib
import shutil
from pathlib import Path

from paropt_hpc.comm.launcher import srun_plugin

__all__ = ["plugin_of_library", "pmi2_library"]


def plugin_of_library() -> str | None:
    """Return the value of ``srun --mpi=``, None for no library or an unknown one; starts no MPI."""
    with contextlib.suppress(ImportError):
        import mpi4py

        mpi4py.rc.initialize = False  # its name is enough; MPI may not start on a login node
    return srun_plugin()


def pmi2_library() -> str | None:
    """Return the path of Slurm's ``libpmi2``, without which Intel MPI does not reach srun."""
    srun = Path(shutil.which("srun") or "/usr/bin/srun").resolve()
    found = (
        library
        for prefix in (srun.parent.parent, Path("/usr"))
        for folder in ("lib64", "lib", "lib/*-linux-gnu")
        for inner in ("", "/slurm", "/slurmpmi")
        for suffix in ("", ".0")
        for library in prefix.glob(f"{folder}{inner}/libpmi2.so{suffix}")
    )
    return next(map(str, found), None)
