"""What launchers tell a process about its place, in environment variables.

A process may have the variables of several launchers. `find` decides which of them has started it,
and every value comes from that one.

It imports neither NumPy nor MPI: thread counts and ``import torch`` need it before they load.
"""

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple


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
_MVAPICH = _prefixed("MV2_COMM_WORLD")
# Innermost first: an mpiexec inside a Slurm job keeps the variables of Slurm.
LAUNCHERS = (
    _prefixed("OMPI_COMM_WORLD"),  # Open MPI
    Launcher("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),  # MPICH, Intel MPI
    _prefixed("PMI"),  # Cray MPICH
    _MVAPICH,
    _prefixed("JSM_NAMESPACE"),  # jsrun
    Launcher("PALS_RANKID", "", "PALS_LOCAL_RANKID", "PALS_LOCAL_SIZE"),  # HPE's mpiexec and aprun
    Launcher("FLUX_TASK_RANK", "FLUX_JOB_SIZE", "FLUX_TASK_LOCAL_ID"),
    Launcher("PMIX_RANK"),
    SRUN,
)
# The plugin of `srun --mpi=` by a part of the library's name. Cray's also calls itself MPICH.
_PLUGINS = {
    "CRAY": "cray_shasta",
    "MPICH": "pmi2",
    "Intel": "pmi2",
    "MVAPICH": "pmi2",
    "Open MPI": "pmix",
}


def number(environ: Mapping[str, str], names: Iterable[str]) -> int | None:
    """Return the value of the first of these variables that is a number."""
    return next((int(environ[name]) for name in names if environ.get(name, "").isdecimal()), None)


def own(environ: Mapping[str, str]) -> Mapping[str, str]:
    """Return the environment without the variables that describe another process's launch."""
    if "SLURM_JOB_ID" not in environ:
        return environ
    from paropt_hpc import _inherited  # most programs that import torch have no launcher

    inherited = _inherited.inherited_names(environ)
    if not inherited:
        return environ
    return {name: value for name, value in environ.items() if name not in inherited}


def find(environ: Mapping[str, str]) -> Launcher | None:
    """Return the launcher of this process, if any; if it tells no size, MPI must be asked."""
    return _decide(own(environ))


def is_srun(environ: Mapping[str, str]) -> bool:
    """Return whether srun itself has started this process, with or without a plugin for MPI."""
    return find(environ) == SRUN


def rank(environ: Mapping[str, str]) -> int | None:
    """Return the place of this process among all."""
    environ = own(environ)
    return number(environ, (one.rank for one in _sources(environ)))


def least_size(environ: Mapping[str, str]) -> tuple[int, str]:
    """Return a lower bound of the number of processes, and the variable that gives it, if any."""
    environ = own(environ)
    sources = _sources(environ)
    for one in sources:
        if (size := number(environ, [one.size])) is not None:
            return size, one.size
    for one in sources:  # a rank above 0 proves that there are several
        if (place := number(environ, [one.rank])) is not None:
            return place + 1, one.rank
    return 1, ""


def local_rank(environ: Mapping[str, str]) -> int | None:
    """Return the place of this process among those of its node."""
    environ = own(environ)
    return number(environ, (one.local_rank for one in _sources(environ)))


def local_size(environ: Mapping[str, str]) -> int | None:
    """Return the number of processes on this node."""
    environ = own(environ)
    sizes = (
        _tasks_of_step(environ) if one == SRUN else number(environ, [one.local_size])
        for one in _sources(environ)
    )
    return next(filter(None, sizes), None)


def per_node(text: str) -> list[int]:
    """Read Slurm's counts by node, such as ``2(x3),1``."""
    groups = re.findall(r"(\d+)(?:\(x(\d+)\))?", text)
    return [int(count) for count, times in groups for _ in range(int(times or 1))]


def library_name(version: str) -> str:
    """Return name and version of an MPI library, from the text of ``MPI_Get_library_version``."""
    first_line = version.strip().partition("\n")[0]
    words = first_line.replace("\0", "").split(",")[0].split()
    return " ".join(word for word in words if word != "Version:")


def plugin_for(library: str) -> str | None:
    """Return the plugin of ``srun --mpi=`` for an MPI library, None for an unknown one."""
    return next((plugin for part, plugin in _PLUGINS.items() if part in library), None)


def why_alone(environ: Mapping[str, str], library: str) -> str:
    """Return cause and remedy for a world of one rank, if the launcher has started several."""
    size, variable = least_size(environ)
    if size <= 1:
        return ""
    return (
        f"{variable} shows that at least {size} processes were started, but {library} "
        "sees one: the launcher belongs to another MPI; use that library's own mpiexec, or "
        f"srun --mpi={plugin_for(library) or 'pmi2 or pmix'}, or unset {variable} to run each "
        "process alone"
    )


def _tasks_of_step(environ: Mapping[str, str]) -> int | None:
    tasks = per_node(environ.get("SLURM_STEP_TASKS_PER_NODE", ""))
    node = number(environ, ["SLURM_NODEID"])
    return tasks[node] if node is not None and node < len(tasks) else None


def _decide(environ: Mapping[str, str]) -> Launcher | None:
    """Choose the launcher, in an environment without inherited variables."""
    found = [one for one in LAUNCHERS if number(environ, [one.rank]) is not None]
    if SRUN in found and not _is_task_among_several(environ):
        found.remove(SRUN)
    sized = [one for one in found if number(environ, [one.size]) is not None]
    first = next(iter(sized or found), None)
    if first is None or not _repeats_step(first, environ):
        return first
    if SRUN in found:
        return _MVAPICH if _MVAPICH in sized and _is_mvapich_in_step(environ) else SRUN
    # In the shell of an allocation, a launcher may have left the plugin's variables alone.
    return next((one for one in sized if one not in _agreeing(first, environ)), first)


def _is_mvapich_in_step(environ: Mapping[str, str]) -> bool:
    # Its mpirun_rsh leaves the plugin's rank alone. A size of 1 may be that of a shell around srun.
    return number(environ, [_MVAPICH.size]) != 1 and _MVAPICH not in _agreeing(SRUN, environ)


def _is_task_among_several(environ: Mapping[str, str]) -> bool:
    # Hydra tells a rank in PMI_ID only with -pmi-port. Slurm's tasks are then its daemons.
    if "PMI_ID" in environ and "MPI_LOCALRANKID" in environ:
        return False
    # Otherwise it is a batch script, or the shell of an allocation.
    return number(environ, [SRUN.size]) not in (None, 1)


def _repeats_step(launcher: Launcher, environ: Mapping[str, str]) -> bool:
    """Return whether a plugin of srun has set these variables, and not an mpiexec in the step.

    Rank and size of an mpiexec may equal those of the task, but it has a local rank of its own.
    """
    from paropt_hpc import _inherited

    of_slurm = {SRUN.local_rank}
    if _inherited.is_slurms_pals(environ):
        of_slurm |= {"PMI_LOCAL_RANK", "PALS_LOCAL_RANKID"}
    sized = [one for one in _agreeing(launcher, environ) if one.size]
    others = {one.local_rank for one in sized} - of_slurm
    return SRUN.size in environ and SRUN in sized and number(environ, others) is None


def _sources(environ: Mapping[str, str]) -> list[Launcher]:
    """Return the variables of this process's launcher, which may set several rows of the table."""
    launcher = _decide(environ)
    return list(LAUNCHERS) if launcher is None else [launcher, *_agreeing(launcher, environ)]


def _agreeing(launcher: Launcher, environ: Mapping[str, str]) -> list[Launcher]:
    """Return the rows of the table that tell no other rank and no other size than this one."""

    def differ(*names: str) -> bool:
        return len({number(environ, [name]) for name in names} - {None}) > 1

    return [
        one
        for one in LAUNCHERS
        if not differ(one.rank, launcher.rank) and not differ(one.size, launcher.size)
    ]
