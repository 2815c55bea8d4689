"""What to run and how, from the command line, the batch script and the job's variables; pure."""

import math
import re
import signal
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from paropt_hpc.cluster.directives import directives, long_options
from paropt_hpc.cluster.durations import signal_seconds, slurm_duration
from paropt_hpc.cluster.job import MAX_RESTARTS
from paropt_hpc.cluster.supervisor.decisions import JobState
from paropt_hpc.errors import ConfigError
from paropt_hpc.launchers import number

__all__ = ["Plan", "Request", "ignores_status", "make_plan", "missing_lines", "shares_cores"]

# With one of these srun options the user, not the allocation, decides on the ranks.
_LAYOUT = {"ntasks", "nodes", "nodelist", "exclude", "ntasks-per-gpu", "multi-prog"}
_THREADS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")


class Request(NamedTuple):
    """The command line of ``paropt run``; None leaves a choice to the batch script."""

    command: tuple[str, ...]
    srun_options: tuple[str, ...] = ()
    mpi: str | None = None
    min_nodes: int | None = None
    signal_before: int | None = None
    max_restarts: int = MAX_RESTARTS
    result: str | None = None  # a file that a complete run has written
    check: str | None = None  # a folder that all ranks must share
    srun: bool = True  # False: one process, which starts job steps itself


class Plan(NamedTuple):
    """A request with all its choices made; a standby gets it as JSON."""

    request: Request
    cpus_per_task: int
    ranks_per_node: int | None  # None: the ranks are those of the allocation, or of srun's options
    min_nodes: int  # with fewer the job is requeued
    lead: int  # seconds between our signal and the time limit; 0: Slurm signals the ranks
    stop_signals: tuple[int, ...]  # those by which Slurm may ask the ranks to stop
    stands_by: bool
    variables: dict[str, str]  # for the program


def make_plan(request: Request, script: str, environ: Mapping[str, str], job: JobState) -> Plan:
    """Return the plan for a request in a job with this batch script.

    Raises
    ------
    ConfigError
        The request does not fit the job.
    """
    lines, given = directives(script), long_options(request.srun_options)
    nodes = number(environ, ["SLURM_JOB_NUM_NODES", "SLURM_NNODES"]) or len(job.hosts)
    least = request.min_nodes or _least_of_range(lines)
    cpus = _count(given, "cpus-per-task") or number(environ, ["SLURM_CPUS_PER_TASK"]) or 1
    per_node = _count(given, "ntasks-per-node")
    has_layout = bool(_LAYOUT & given.keys())
    if least and not per_node:
        ranks = number(environ, ["SLURM_NTASKS"]) or nodes
        per_node = number(environ, ["SLURM_NTASKS_PER_NODE"]) or max(1, ranks // nodes)
        has_layout |= "SLURM_NTASKS" in environ and per_node * nodes != ranks
    # The step manager runs beside the batch script, and may hand out a lost node again.
    shrinks = not has_layout and "SLURM_STEPMGR" not in environ
    asked = _signal_line(lines)
    return Plan(
        request,
        cpus_per_task=cpus,
        ranks_per_node=None if has_layout else per_node,
        min_nodes=min(least, nodes) if least and shrinks else nodes,
        lead=_lead(request.signal_before, asked, job.limit),
        stop_signals=(signal.SIGTERM, *([asked.number] if asked and not asked.to_shell else [])),
        stands_by=job.is_batch and nodes > 1 and (bool(least) or _has_no_kill(lines, environ)),
        variables=_variables(request, script, environ, cpus),
    )


def _count(options: Mapping[str, str], name: str) -> int | None:
    if name not in options:
        return None
    if not re.fullmatch(r"0*[1-9][0-9]*", options[name]):
        raise ConfigError(f"--{name} must be a number of at least 1, got {options[name]!r}")
    return int(options[name])


def _least_of_range(lines: Mapping[str, str]) -> int | None:
    ends = re.match(r"([0-9]+)-([0-9]+)", lines.get("nodes", ""))
    return int(ends[1]) if ends and int(ends[1]) < int(ends[2]) else None


def _has_no_kill(lines: Mapping[str, str], environ: Mapping[str, str]) -> bool:
    return lines.get("no-kill", environ.get("SBATCH_NO_KILL", "off")) not in ("off", "no")


class _SignalLine(NamedTuple):
    to_shell: bool
    number: int
    seconds: int


def _signal_line(lines: Mapping[str, str]) -> _SignalLine | None:
    """Read ``--signal=[B:]NAME[@SECONDS]``."""
    text = lines.get("signal", "").upper()
    if not (parts := re.fullmatch(r"(?:([BR]+):)?(?:SIG)?([A-Z0-9]+)(?:@([0-9]+))?", text)):
        return None
    number = int(parts[2]) if parts[2].isdecimal() else getattr(signal, f"SIG{parts[2]}", 0)
    return _SignalLine("B" in (parts[1] or ""), number, int(parts[3] or 60))


def _lead(given: int | None, asked: _SignalLine | None, limit: float) -> int:
    if given is None:
        if asked is None or not 0 < asked.seconds < limit:
            return signal_seconds(limit)
        return asked.seconds if asked.to_shell else 0  # ours might end ranks that are saving
    if given >= limit:
        raise ConfigError(
            f"--time {slurm_duration(int(limit))} leaves no time for a checkpoint {given} s "
            "before its end; raise --time or lower --signal-before"
        )
    return given


def _variables(
    request: Request, script: str, environ: Mapping[str, str], cpus: int
) -> dict[str, str]:
    """Return the program's variables.

    A number of threads that the script sets is kept; one from the login shell was not chosen for
    this job. OMP_PROC_BIND is left to each rank: where Slurm does not bind ranks, it would pin all
    of them to the first cores.
    """
    assigned = re.findall(r"\b(\w+_NUM_THREADS)=", re.sub(r"(?m)^\s*#.*", "", script))
    kept = {name: environ[name] for name in assigned if name in environ}
    variables = dict.fromkeys(_THREADS, kept.get("OMP_NUM_THREADS", str(cpus))) | kept
    variables["PYTHONUNBUFFERED"] = "1"  # the log shows the output of a rank at once
    if request.mpi and not request.srun:
        variables["SLURM_MPI_TYPE"] = request.mpi
    return variables


def missing_lines(
    request: Request, script: str, environ: Mapping[str, str], job: JobState, *, in_shell: bool
) -> Iterator[str]:
    """Yield what the batch script lacks, each with its consequence.

    Parameters
    ----------
    in_shell : bool
        The shell of the script has started ``paropt run`` without ``exec``.
    """
    if not job.is_batch:
        yield "this job has no batch script, so it cannot be requeued; submit one by sbatch"
        return
    lines = directives(script)
    if not job.may_requeue:
        yield "the job lacks `#SBATCH --requeue`: once it is stopped, it does not start again"
    elif not lines.get("open-mode", environ.get("SLURM_OPEN_MODE", "")).startswith("a"):
        yield "the job lacks `#SBATCH --open-mode=append`: a requeued job may begin its log anew"
    if (request.min_nodes or _least_of_range(lines)) and not _has_no_kill(lines, environ):
        yield "the script lacks `#SBATCH --no-kill`: without it Slurm ends a job that loses a node"
    asked = _signal_line(lines)
    if asked and asked.to_shell and in_shell and not re.search(r"^\s*trap ", script, re.MULTILINE):
        yield (
            f"`#SBATCH --signal={lines['signal']}` ends the script's shell before the ranks have "
            "saved; write `exec paropt run`, or remove the line: paropt run watches the time itself"
        )


def ignores_status(script: str) -> bool:
    """Return whether a script would end with 0 although ``paropt run`` in it has not."""
    lines = [line.strip() for line in script.replace("\\\n", " ").split("\n")]
    code = "\n".join(line for line in lines if line and not line.startswith("#"))
    call = r"\bparopt(?:_hpc)? +run\b"
    ends_script = re.search(rf"{call}[^|;&\n]*(\d?>&\d)?\Z", code)
    if ends_script and len(re.findall(call, code)) == 1:
        return False
    tests = rf"^(if|until|while) .*{call}", rf"{call}.*\|\|", r"^(?!echo|printf).*(\$\?|PIPESTATUS)"
    return not re.search("|".join(tests), code, re.MULTILINE)


def shares_cores(
    node: Mapping[str, str], environ: Mapping[str, str], threads: int, cpus: int
) -> bool:
    """Return whether `threads` on a job's `cpus` share cores, although the user may not know it.

    `node` is a record of ``scontrol show node``.
    """
    if {"SLURM_HINT", "SLURM_THREADS_PER_CORE"} & environ.keys():
        return False
    cores = math.prod(number(node, [name]) or 0 for name in ("Sockets", "CoresPerSocket"))
    per_core = (number(node, ["CPUTot"]) or 0) // cores if cores else 1
    return per_core > 1 and threads * per_core > cpus
