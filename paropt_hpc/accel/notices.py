"""What the command prints: only on rank 0 of the job, and also after MPI has been finalized."""

import os
import sys
from functools import cache

from paropt_hpc import launchers

_PID = os.getpid()


@cache
def is_first_rank() -> bool:
    """Return whether this is rank 0; the launcher tells if MPI does not run at the first call."""
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi is not None and mpi.Is_initialized() and not mpi.Is_finalized():
        return bool(mpi.COMM_WORLD.Get_rank() == 0)
    return not launchers.rank(os.environ)


def notify(text: str) -> None:
    """Print on the standard error of rank 0, but not of a child that it has forked."""
    if os.getpid() == _PID and is_first_rank():
        print(f"paropt: {text}\n", end="", file=sys.stderr, flush=True)
