"""The commands and variables of job steps; pure."""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from paropt_hpc._util.launcher_env import number, own
from paropt_hpc.cluster.sbatch_options import long_options
from paropt_hpc.cluster.supervisor import rank_wrapper
from paropt_hpc.cluster.supervisor.plan import Plan

# They would send queries to another cluster, filter them, or set the number of CPUs twice.
_FOREIGN = re.compile(r"SLURM_CLUSTERS|SRUN_CPUS_PER_TASK|(SQUEUE|SCANCEL|SCONTROL)_.*")
# Inputs of srun and its plugins. They are meant for the ranks, and may keep a helper from starting.
OF_SLURM = re.compile(r"(_?SLURM|SRUN|PYXIS)_.*")
# Those among them by which srun finds the controller and the job.
_OF_JOB = re.compile(
    r"SLURM_(CONF.*|JWT|SACK_.*|CLUSTER_NAME|WORKING_CLUSTER|STEPMGR|EXPORT_ENV"
    r"|JOB_?ID|JOB_NODELIST|JOB_NUM_NODES)"
)
# With these the command is no program, or runs where this Python may be missing.
_ELSEWHERE = re.compile(r"multi-prog|bcast|container(-id|-image|-name)?")
_ELSEWHERE_VARIABLES = re.compile(r"SLURM_BCAST|SRUN_CONTAINER(_ID)?|PYXIS_CONTAINER_(IMAGE|NAME)")
# With this option, the containers of a node find each other by their common parent process.
_SHARES_NAMESPACE = re.compile(r"(?<!\S)--sharens\b")
_CONTAINER = re.compile(r"\b(apptainer|singularity)\s|\.sif\b")
_SHARING_VARIABLES = {"APPTAINER_SHARENS", "SINGULARITY_SHARENS"}
_BINDING = {"cpu-bind", "cpu_bind", "hint", "threads-per-core"}
_BINDING_VARIABLES = {"SLURM_CPU_BIND", "SLURM_HINT", "SLURM_THREADS_PER_CORE"}

_ABORTING = re.compile(r"mpi4py(\.run)?|paropt_hpc\.accel")
_SWITCH = re.compile(r"-[bBEIOPqsu]+")
# It does not import this package, which the program may not use. A forked child is no rank.
# The pause lets srun read the traceback, which it may lose after the abort.
_RUNNER = """\
import atexit, contextlib, os, time, mpi4py.run
pid = os.getpid()
try:
    mpi4py.run.main()
except BaseException as error:
    code = 130 if isinstance(error, KeyboardInterrupt) else 1
    if isinstance(error, SystemExit) and isinstance(error.code, (int, type(None))):
        code = (error.code or 0) % 256
    if code and os.getpid() == pid:
        atexit.register(time.sleep, 0.5)
        with contextlib.suppress(OSError, KeyError):
            os.symlink(str(code), os.environ["PAROPT_ABORT_RECORD"])
    raise
"""


def job_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment in which Slurm's commands act on this job, and pass it on."""
    kept = {name: value for name, value in own(environ).items() if not _FOREIGN.fullmatch(name)}
    return kept | {"SLURM_EXPORT_ENV": "ALL"}


def has_shrunk(environ: Mapping[str, str], hosts: Sequence[str]) -> bool:
    """Return whether the job has fewer nodes than its variables say."""
    return len(hosts) < (number(environ, ["SLURM_JOB_NUM_NODES"]) or 0)


def _on_hosts(environ: Mapping[str, str], hosts: Sequence[str]) -> dict[str, str]:
    """Name the present nodes: Slurm does not update a script's variables, and srun obeys them."""
    if not has_shrunk(environ, hosts):
        return dict(environ)
    names = dict.fromkeys(("SLURM_JOB_NODELIST", "SLURM_NODELIST"), ",".join(hosts))
    counts = dict.fromkeys(("SLURM_JOB_NUM_NODES", "SLURM_NNODES"), str(len(hosts)))
    return {**environ, **names, **counts}


def program_environment(
    plan: Plan, environ: Mapping[str, str], hosts: Sequence[str]
) -> dict[str, str]:
    """Return the environment of the program on these nodes."""
    variables = _on_hosts(environ, hosts) | plan.variables
    if per_node := plan.ranks_per_node:
        variables |= dict.fromkeys(("SLURM_NTASKS", "SLURM_NPROCS"), str(per_node * len(hosts)))
        variables["SLURM_NTASKS_PER_NODE"] = str(per_node)
        variables["SLURM_TASKS_PER_NODE"] = f"{per_node}(x{len(hosts)})"
        variables["SLURM_JOB_CPUS_PER_NODE"] = (
            f"{per_node * (plan.cpus_per_task or 1)}(x{len(hosts)})"
        )
    if not plan.request.srun:
        if plan.stands_by:  # by this a search tells a failed evaluation from a failed node
            variables["PAROPT_NODE_IS_LOST"] = shlex.join(helper("node-is-lost", *hosts))
        if has_shrunk(environ, hosts) and "SLURM_GPUS_ON_NODE" not in environ:
            variables["PAROPT_STEP_HOSTS"] = "\n".join(hosts)  # Slurm miscounts free cores now
    return variables


def starts_directly(plan: Plan, environ: Mapping[str, str]) -> bool:
    """Return whether srun must start the command itself, without `rank_wrapper`."""
    by_option = any(map(_ELSEWHERE.fullmatch, long_options(plan.request.srun_options)))
    by_variable = any(map(_ELSEWHERE_VARIABLES.fullmatch, environ))
    return plan.request.srun and (by_option or by_variable or _needs_one_parent(plan, environ))


def has_records(plan: Plan, environ: Mapping[str, str], records: str) -> bool:
    """Return whether the ranks note in the folder `records` that a signal has reached them."""
    return records != os.devnull and not starts_directly(plan, environ)


def _needs_one_parent(plan: Plan, environ: Mapping[str, str]) -> bool:
    line = " ".join(plan.request.command)
    is_set = any(environ.get(name, "").lower() in ("1", "t", "true") for name in _SHARING_VARIABLES)
    # A site may set the variable for all jobs, also for those without a container.
    return bool(_SHARES_NAMESPACE.search(line) or (is_set and _CONTAINER.search(line)))


def commands(plan: Plan, environ: Mapping[str, str], records: str = os.devnull) -> list[list[str]]:
    """Return the commands that run the program; each starts if those before it have succeeded.

    The ranks note in the folder `records` how they have ended.
    """
    request = plan.request
    stops = ",".join(f"{one:d}" for one in plan.stop_signals)
    task = [sys.executable, "-I", "-S", rank_wrapper.__file__, records, stops]
    if starts_directly(plan, environ):
        task = []
    if not request.srun:
        return [[*task, *request.command]]
    srun = ["srun"] if "SLURM_KILL_BAD_EXIT" in environ else ["srun", "--kill-on-bad-exit=1"]
    if plan.cpus_per_task:  # since Slurm 22.05 srun may not take it from the job
        srun.append(f"--cpus-per-task={plan.cpus_per_task}")
    if request.mpi:
        srun.append(f"--mpi={request.mpi}")
    if plan.ranks_per_node:
        srun.append(f"--ntasks-per-node={plan.ranks_per_node}")
    if plan.stands_by:  # Slurm may never free the cores of a step that has lost a node
        srun.append("--overlap")
    # --cpu-bind would override a choice about hyperthreads.
    chosen = _BINDING & long_options(request.srun_options).keys()
    if plan.cpus_per_task and not chosen and not _BINDING_VARIABLES & environ.keys():
        srun.append("--cpu-bind=cores")
    srun += request.srun_options
    check = [*task, sys.executable, "-P", "-m", "mpi4py", "-m", "paropt_hpc", "info"]
    # The input of the script is for the program.
    first = [[*srun, "--input=none", *check, f"--check={request.check}"]] if request.check else []
    return [*first, [*srun, *task, *request.command]]


def helper(*arguments: str) -> list[str]:
    """Return the command of a helper process; see ``__main__.py``."""
    return [sys.executable, "-P", "-m", "paropt_hpc.cluster.supervisor", *arguments]


def on_each_node(hosts: Sequence[str], name: str, *, gpus: bool = False) -> list[str]:
    """Return srun and its options for one task on each node, beside whatever runs there.

    With `gpus` the step inherits the job's demand for them, which only all its nodes may meet.
    """
    counts = [f"--ntasks={len(hosts)}", "--ntasks-per-node=1", "--cpus-per-task=1"]
    counts += [] if gpus else ["--gres=none"]
    return ["srun", "--overlap", "--mpi=none", "--input=none", f"--job-name={name}", *counts]


def helper_environment(environ: Mapping[str, str], hosts: Sequence[str]) -> dict[str, str]:
    """Return the environment for `on_each_node`."""
    named = _on_hosts(environ, hosts)
    return {
        name: value
        for name, value in named.items()
        if _OF_JOB.fullmatch(name) or not OF_SLURM.fullmatch(name)
    }


def with_recorded_status(command: tuple[str, ...]) -> tuple[str, ...]:
    """Return an equivalent command that records its status before mpi4py aborts.

    ``python -m mpi4py`` answers an exception with ``MPI_Abort``, at which Slurm kills all ranks
    before any has exited. The job would show 137, which suggests a lack of memory.

    Other commands stay as they are. So does another Python: it may be a script that splits words.
    """
    if "-m" not in command[1:-1]:
        return command
    at = command.index("-m", 1)
    if not (_ABORTING.fullmatch(command[at + 1]) and all(map(_SWITCH.fullmatch, command[1:at]))):
        return command
    python = shutil.which(command[0])
    if python is None or not Path(python).samefile(sys.executable):
        return command
    program = command[at + 2 :] if command[at + 1].startswith("mpi4py") else command[at:]
    return *command[:at], "-m", "mpi4py", "-c", _RUNNER, *program
