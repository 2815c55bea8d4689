"""What launchers tell a process about its place, in environment variables.

It imports neither NumPy nor MPI: thread counts and ``import torch`` need it before they load.
"""

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

__all__ = [
    "LAUNCHERS",
    "SRUN",
    "Launcher",
    "find",
    "is_srun",
    "local_rank",
    "local_size",
    "number",
    "per_node",
]


class Launcher(NamedTuple):
    """The names of a launcher's variables; empty for what it does not tell."""

    rank: str
    size: str = ""
    local_rank: str = ""
    local_size: str = ""


def _prefixed(prefix: str) -> Launcher:
    return Launcher(*(f"{prefix}_{field.upper()}" for field in Launcher._fields))


# Not SLURM_NTASKS: a batch script has it too, and is a single process.
SRUN = Launcher("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID")
# Innermost first: an mpiexec inside a Slurm job keeps the variables of Slurm.
LAUNCHERS = (
    _prefixed("OMPI_COMM_WORLD"),  # Open MPI
    Launcher("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),  # MPICH, Intel MPI
    _prefixed("PMI"),  # Cray MPICH
    _prefixed("MV2_COMM_WORLD"),  # MVAPICH2
    _prefixed("JSM_NAMESPACE"),  # jsrun
    Launcher("PALS_RANKID", "", "PALS_LOCAL_RANKID", "PALS_LOCAL_SIZE"),  # HPE's mpiexec and aprun
    Launcher("FLUX_TASK_RANK", "FLUX_JOB_SIZE", "FLUX_TASK_LOCAL_ID"),
    Launcher("PMIX_RANK"),
    SRUN,
)


def number(environ: Mapping[str, str], names: Iterable[str]) -> int | None:
    """Return the value of the first of these variables that is a number."""
    return next((int(environ[name]) for name in names if environ.get(name, "").isdecimal()), None)


def find(environ: Mapping[str, str]) -> Launcher | None:
    """Return the launcher of this process, if any; if it tells no size, MPI must be asked."""
    found = [one for one in LAUNCHERS if number(environ, [one.rank]) is not None]
    if SRUN in found and number(environ, [SRUN.size]) in (None, 1):
        found.remove(SRUN)  # a batch script, or the shell of an allocation
    sized = [one for one in found if number(environ, [one.size]) is not None]
    return next(iter(sized or found), None)


def is_srun(environ: Mapping[str, str]) -> bool:
    """Return whether srun itself has started this process, with or without a plugin for MPI."""
    found = find(environ)
    if found is None or number(environ, [SRUN.size]) in (None, 1):
        return False
    # An mpiexec inside a job tells the place on the node in a variable of its own; srun does not.
    return found == SRUN or local_rank({**environ, SRUN.local_rank: ""}) is None


def local_rank(environ: Mapping[str, str]) -> int | None:
    """Return the place of this process among those of its node."""
    return number(environ, (one.local_rank for one in LAUNCHERS))


def local_size(environ: Mapping[str, str]) -> int | None:
    """Return the number of processes on this node."""
    return number(environ, (one.local_size for one in LAUNCHERS)) or _tasks_of_step(environ)


def per_node(text: str) -> list[int]:
    """Read Slurm's counts by node, such as ``2(x3),1``."""
    groups = re.findall(r"(\d+)(?:\(x(\d+)\))?", text)
    return [int(count) for count, times in groups for _ in range(int(times or 1))]


def _tasks_of_step(environ: Mapping[str, str]) -> int | None:
    tasks = per_node(environ.get("SLURM_STEP_TASKS_PER_NODE", ""))
    node = number(environ, ["SLURM_NODEID"])
    return tasks[node] if node is not None and node < len(tasks) else None
