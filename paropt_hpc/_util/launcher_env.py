"""The environment variables by which launchers tell a process its place in a job.

A process may have the variables of several launchers. `find` decides which of them has started it,
and every value comes from that one. In a Slurm job it may also have inherited some from another
launch: ``sbatch`` and ``srun`` pass on the environment of their caller, and overwrite only what
they set. If the caller is a shell from ``srun --pty``, its rank and size reach every task.

It imports only the standard library: thread counts and ``import torch`` need it before NumPy loads.
"""

import itertools
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple


class _Plugin(NamedTuple):
    """A plugin of ``srun --mpi``."""

    name: str
    stamp: str  # the variable in which it names its job and step
    variables: str  # a pattern; users' settings begin with the same prefixes

    def step(self, environ: Mapping[str, str]) -> tuple[str, str] | None:
        """Return the job and step in which this plugin has set its variables, if it has."""
        match = re.fullmatch(r"(?:slurm\.pmix\.)?(\d+)\.(\d+)", environ.get(self.stamp, ""))
        return (match[1], match[2]) if match else None

    def is_current(self, environ: Mapping[str, str]) -> bool:
        """Return whether it has set its variables in the step that Slurm's variables name."""
        step = self.step(environ)
        if step is None:
            return False
        return step == (environ["SLURM_JOB_ID"], environ.get("SLURM_STEP_ID", step[1]))

    def is_stale(self, environ: Mapping[str, str]) -> bool:
        """Return whether it has set its variables in another step."""
        return self.step(environ) is not None and not self.is_current(environ)

    def is_named(self, environ: Mapping[str, str]) -> bool:
        """Return whether srun's variable names it, with or without a version."""
        return environ.get("SLURM_MPI_TYPE", "").startswith(self.name)


_PMI = "PMI_(RANK|SIZE|FD)"
_PMI2 = _Plugin("pmi2", "PMI_JOBID", f"{_PMI}|PMI_(JOBID|SPAWNED)")
_PMIX = _Plugin(
    "pmix",
    "PMIX_NAMESPACE",
    "PMIX_(RANK|NAMESPACE|SERVER_.*|DSTORE_.*|SECURITY_MODE|(GDS|PTL)_MODULE|BFROP_BUFFER_TYPE"
    "|SYSTEM_TMPDIR|HOSTNAME|VERSION)",
)
_CRAY = _Plugin(
    "cray_shasta",
    "PALS_APID",
    "PALS_(APID|APINFO|RANKID|NODEID|LOCAL_.*|SPOOL_DIR)"
    "|PMI_(RANK|SIZE|JOBID|LOCAL_.*|UNIVERSE_SIZE|CONTROL_PORT|SHARED_SECRET)",
)
_MPI_PLUGINS = _PMI2, _PMIX, _CRAY
_OPEN_MPI = "OMPI_COMM_WORLD_.*"
# The variables of other launchers, by one that only a real launch sets.
_OTHERS = {
    "OMPI_COMM_WORLD_LOCAL_RANK": f"{_OPEN_MPI}|{_PMIX.variables}",
    "MPI_LOCALRANKID": f"{_PMI}|MPI_LOCAL(RANKID|NRANKS)",
    "MV2_COMM_WORLD_LOCAL_RANK": "MV2_COMM_WORLD_.*",
    "JSM_NAMESPACE_LOCAL_RANK": f"JSM_NAMESPACE_.*|{_PMIX.variables}",
    "PALS_LOCAL_RANKID": _CRAY.variables,
    "FLUX_TASK_LOCAL_ID": f"{_PMI}|FLUX_(TASK_.*|JOB_SIZE)",
}
_LAUNCHER_PROCESS = re.compile(r"mpiexec|mpirun|mpispawn|hydra|pmi_proxy|prte|orte|jsm|pals|flux")
_STEP = "SLURM_(STEP_.*|STEPID|SRUN_COMM_.*|PTY_.*|CPU_BIND_.*)"
_BATCH_STEP = "-5"  # newer releases of Slurm give a batch script this step number


def inherited_names(environ: Mapping[str, str]) -> set[str]:
    """Return the names of the variables that describe the launch of another process."""
    if "SLURM_JOB_ID" not in environ:
        return set()
    names = _of_other_launchers(environ) | _of_other_steps(environ)
    is_overwritten = _has_later_pmi(environ, names)
    if not is_overwritten and _has_leftover_pmi(environ):
        names |= _matching(_CRAY.variables, environ)
    if is_overwritten and _CRAY.step(environ):  # its local rank is that of the task around
        names |= _matching(_CRAY.variables, environ)
    if is_overwritten or _PMI2.is_current(environ):
        names -= _matching(_PMI, environ)
    if has_inherited_step(environ):
        names |= _matching(_STEP, environ) | _binding_of_step(environ)
    elif environ.get("SLURM_STEP_ID") == _BATCH_STEP:  # the script must not pass for a job step
        names |= _matching("SLURM_STEP_?ID", environ)
    return names


def is_slurms_pals(environ: Mapping[str, str]) -> bool:
    """Return whether no mpiexec of HPE has set the variables that it shares with Slurm's plugin."""
    return _CRAY.stamp not in environ or _CRAY.step(environ) is not None


def has_inherited_step(environ: Mapping[str, str]) -> bool:
    """Return whether this is a batch script that has the variables of a job step nevertheless."""
    if environ.get("SLURM_STEP_ID") == _BATCH_STEP:
        return "SLURM_STEP_NUM_TASKS" in environ
    # Slurm calls a batch script task 0, and the only task of its node.
    is_first = all(environ.get(f"SLURM_{name}", "0") == "0" for name in ("PROCID", "GTIDS"))
    if not is_first or "SLURM_STEP_NUM_TASKS" not in environ:
        return False
    if step := _step_of_task(environ):
        return step == "batch"
    return environ.get("ENVIRONMENT") == "BATCH" and _contradicts_step(environ)


def _matching(pattern: str, environ: Mapping[str, str]) -> set[str]:
    return set(filter(re.compile(pattern).fullmatch, environ))


def _of_other_steps(environ: Mapping[str, str]) -> set[str]:
    names: set[str] = set()
    for plugin in _MPI_PLUGINS:
        if plugin.is_stale(environ):
            names |= _matching(plugin.variables, environ)
            if plugin.is_named(environ):
                names.add("SLURM_MPI_TYPE")
    return names


def _of_other_launchers(environ: Mapping[str, str]) -> set[str]:
    """Return the variables of an mpiexec around sbatch or srun, as opposed to one inside."""
    names: set[str] = set()
    for mark, pattern in _OTHERS.items():
        is_of_slurm = mark.startswith("PALS") and is_slurms_pals(environ)
        if mark in environ and not is_of_slurm and _came_with_task(mark, environ):
            names |= _matching(pattern, environ)
    # A shell from Open MPI: an mpiexec inside the step would have replaced Slurm's namespace.
    if environ.get("OMPI_COMM_WORLD_SIZE") == "1" and _PMIX.is_current(environ):
        names |= _matching(_OPEN_MPI, environ)
    return names


def _has_later_pmi(environ: Mapping[str, str], inherited: set[str]) -> bool:
    """Return whether a launcher inside the job has overwritten the rank and size of PMI."""
    marks = {"MPI_LOCALRANKID", "MPI_APPNUM", "FLUX_TASK_RANK"}  # Hydra, gforker and Flux
    if not is_slurms_pals(environ):
        marks.add("PALS_RANKID")
    return any(mark in environ for mark in marks - inherited)


def _has_leftover_pmi(environ: Mapping[str, str]) -> bool:
    """Return whether a task among several has a rank of PMI that no launcher stands behind.

    Slurm's plugins set a rank only together with their job, and an mpiexec with a connection.
    """
    is_alone = environ.get("SLURM_STEP_NUM_TASKS", "1") == "1"
    if is_alone or any(name in environ for name in ("PMI_FD", "PMI_PORT", _CRAY.stamp)):
        return False
    if job := environ.get("PMI_JOBID"):
        return job.isdecimal() and job != environ["SLURM_JOB_ID"]
    return environ.get("PMI_SIZE") == "1" and "PALS_RANKID" not in environ


def _binding_of_step(environ: Mapping[str, str]) -> set[str]:
    """Name the variable in which srun has reported a binding, since the next srun would obey it."""
    verbose, kind, cpus = (
        environ.get(f"SLURM_CPU_BIND_{name}", "") for name in ("VERBOSE", "TYPE", "LIST")
    )
    is_report = environ.get("SLURM_CPU_BIND") == f"{verbose},{kind}{cpus}"
    return {"SLURM_CPU_BIND"} if is_report else set()


def _contradicts_step(environ: Mapping[str, str]) -> bool:
    """Return whether task 0 of the step that the variables describe would have other ones."""
    if nodes := hosts_in(environ.get("SLURM_STEP_NODELIST", "")):
        here = hosts_in(environ.get("SLURMD_NODENAME") or environ.get("SLURM_JOB_NODELIST", ""))
        if here and not nodes & here:
            return True
    has_neighbors = not re.match(r"1\b", environ.get("SLURM_STEP_TASKS_PER_NODE", "1"))
    if has_neighbors and "SLURM_GTIDS" in environ and environ.get("SLURM_NODEID") == "0":
        return True
    # A step either runs the plugin that it names, or removes the name.
    return any(plugin.is_named(environ) and plugin.is_stale(environ) for plugin in _MPI_PLUGINS)


def hosts_in(text: str) -> set[str]:
    """Expand a list of nodes, such as ``a[01-04,07],b3``."""
    hosts: set[str] = set()
    for entry in re.findall(r"(?:[^,[]|\[[^]]*])+", text):
        parts = re.split(r"\[([^]]*)]", entry)  # the odd ones were in brackets
        choices = [_numbers(part) if index % 2 else [part] for index, part in enumerate(parts)]
        hosts.update(map("".join, itertools.product(*choices)))
    return hosts


def _numbers(ranges: str) -> list[str]:
    return [
        str(number).zfill(len(first))
        for first, last in re.findall(r"(\d+)(?:-(\d+))?", ranges)
        for number in range(int(first), int(last or first) + 1)
    ]


def _step_of_task(environ: Mapping[str, str]) -> str:
    """Return the step of the process that Slurm has started, such as "batch"; empty if unknown."""
    from paropt_hpc._util.system_files import of_process, parent_of

    task = environ.get("SLURM_TASK_PID", "")
    job = re.escape(environ.get("SLURM_JOB_ID", ""))
    # A site may hide the daemon's process from users, or have no cgroups.
    title = re.match(rf"slurmstepd: \[{job}\.(\w+)", of_process(parent_of(task), "cmdline"))
    match = title or re.search(rf"/job_{job}/step_(\w+)", of_process(task, "cgroup"))
    return match[1] if match else ""


def _came_with_task(name: str, environ: Mapping[str, str]) -> bool:
    """Return whether Slurm's task began with this variable, and no launcher has run since."""
    from paropt_hpc._util.system_files import of_process

    task = environ.get("SLURM_TASK_PID", "")
    if f"{name}={environ[name]}" not in of_process(task, "environ").split("\0"):
        return False
    for pid in _lineage():
        if _LAUNCHER_PROCESS.match(of_process(pid, "comm")):
            return False
        if pid == task:
            return True
    return False


def _lineage() -> Iterator[str]:
    from paropt_hpc._util.system_files import parent_of

    pid = os.getpid()
    while pid:
        yield str(pid)
        pid = parent_of(pid)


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
    inherited = inherited_names(environ)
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
    of_slurm = {SRUN.local_rank}
    if is_slurms_pals(environ):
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
