"""What the supervisor tells a user about the job at its start; pure."""

import math
from collections.abc import Iterator, Mapping

from paropt_hpc.cluster.supervisor.batch_script import BatchScript
from paropt_hpc.cluster.supervisor.decisions import JobState
from paropt_hpc.cluster.supervisor.plan import _THREADS, Request
from paropt_hpc.launchers import number


def missing_lines(
    request: Request,
    script: BatchScript,
    environ: Mapping[str, str],
    job: JobState,
    *,
    in_shell: bool,
) -> Iterator[str]:
    """Yield what the batch script lacks, each with its consequence.

    Parameters
    ----------
    in_shell : bool
        The shell of the script has started ``paropt run`` without ``exec``.
    """
    if request.once:
        if job.is_batch and job.may_requeue:
            yield "the job lacks `#SBATCH --no-requeue`: Slurm may start its script again"
        return
    if not job.is_batch:
        yield "this job has no batch script, so it cannot be requeued; submit one by sbatch"
        return
    if not script.is_known:
        yield (
            "`scontrol write batch_script` does not show the script, so its #SBATCH lines are not "
            "checked; for a range of nodes, give paropt run the option --min-nodes"
        )
    if not job.may_requeue:
        yield "the job lacks `#SBATCH --requeue`: once it is stopped, it does not start again"
    elif script.is_known and not script.appends and environ.get("SLURM_OPEN_MODE") != "a":
        yield "the job lacks `#SBATCH --open-mode=append`: a requeued job may begin its log anew"
    if (request.min_nodes or script.min_nodes) and script.is_known and not script.no_kill:
        yield "the script lacks `#SBATCH --no-kill`: without it Slurm ends a job that loses a node"
    if script.signal and script.signal.to_shell and in_shell and not script.has_trap:
        yield (
            "`#SBATCH --signal=B:...` ends the script's shell before the ranks have saved; write "
            "`exec paropt run`, or remove the line: paropt run watches the time limit itself"
        )


def _threads_line(variables: Mapping[str, str], environ: Mapping[str, str]) -> str:
    """Return the numbers of threads that the program gets, and which were found in `environ`."""
    kept = [f"{name}={variables[name]}" for name in _THREADS if environ.get(name)]
    chosen = [f"{name}={variables[name]}" for name in _THREADS if not environ.get(name)]
    parts = (("keeping", kept), ("setting", chosen))
    return "; ".join(" ".join([verb, *values]) for verb, values in parts if values)


def idle_cpus(variables: Mapping[str, str], cpus: int) -> str:
    """Return how many of a task's CPUs its numbers of threads leave idle; empty for none."""
    counts = {name: _thread_count(variables[name]) or cpus for name in _THREADS}
    if not (low := [name for name in _THREADS if counts[name] < cpus]):
        return ""
    # The others follow OMP_NUM_THREADS, unless they are set themselves.
    name = low[0]
    return (
        f"with {name}={variables[name]}, {cpus - counts[name]} of the {cpus} CPUs of each task may "
        f"idle; unless a task starts several workers, unset {name} before paropt run"
    )


def _thread_count(value: str) -> int:
    """Return the threads of all nested levels; 0 if the value is not understood."""
    levels = [level.strip() for level in value.split(",")]
    return math.prod(int(level) if level.isdecimal() else 0 for level in levels)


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
