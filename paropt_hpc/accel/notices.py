"""What the command prints: only on rank 0 of the job, and also after MPI has been finalized."""

import os
import sys

from paropt_hpc._util import launcher_env

_PID = os.getpid()
_world: dict[str, int] = {}  # its rank and size, once MPI has told them


def look_at_world() -> None:
    """Note this process's place if MPI runs, and warn once if MPI misses the launcher's others."""
    mpi = sys.modules.get("mpi4py.MPI")
    if _world or mpi is None or not mpi.Is_initialized() or mpi.Is_finalized():
        return
    _world.update(rank=mpi.COMM_WORLD.Get_rank(), size=mpi.COMM_WORLD.Get_size())
    library = launcher_env.library_name(mpi.Get_library_version())
    if _world["size"] == 1 and (text := launcher_env.why_alone(os.environ, library)):
        notify(f"warning: nothing is summed: {text}")


def has_seen_world() -> bool:
    """Return whether the functions here can answer without a call of MPI."""
    return bool(_world)


def is_first_rank() -> bool:
    """Return whether this is rank 0; the launcher tells if MPI was never seen running."""
    look_at_world()
    return not (_world["rank"] if _world else launcher_env.rank(os.environ))


def is_alone() -> bool:
    """Return whether this is the only rank; the launcher tells if MPI was never seen running."""
    look_at_world()
    return (_world["size"] if _world else launcher_env.least_size(os.environ)[0]) == 1


def report_if_alone() -> None:
    """Say that the options had nothing to work on."""
    if is_alone():
        notify(
            "the command saw only one rank; start it by mpiexec or srun.\n"
            "Ranks that a program starts by itself run without the command."
        )


def notify(text: str) -> None:
    """Print on the standard error of rank 0, but not of a child that it has forked."""
    if os.getpid() == _PID and is_first_rank():
        print(f"paropt: {text}\n", end="", file=sys.stderr, flush=True)
