"""The start of ``paropt run`` in a batch script: checks, advice, and the standby."""

import contextlib
import logging
import math
import os
import shutil
import signal
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from paropt_hpc._util import launcher_env
from paropt_hpc._util.launcher_env import number
from paropt_hpc.cluster.mpi_plugin import plugin_of_library, pmi2_variables, unused_ports
from paropt_hpc.cluster.supervisor import job_steps, shared_memory_cleanup
from paropt_hpc.cluster.supervisor.decisions import JobState
from paropt_hpc.cluster.supervisor.failover import standing_by
from paropt_hpc.cluster.supervisor.job_env import job_variables
from paropt_hpc.cluster.supervisor.job_steps import with_recorded_status
from paropt_hpc.cluster.supervisor.loop import Supervisor
from paropt_hpc.cluster.supervisor.plan import (
    THREAD_VARIABLES,
    BatchScript,
    Plan,
    Request,
    make_plan,
    read_script,
)
from paropt_hpc.cluster.supervisor.restart_state import RestartState, notes_path
from paropt_hpc.cluster.supervisor.scontrol import Controller
from paropt_hpc.cluster.supervisor.time_limit import make_schedule
from paropt_hpc.errors import ConfigError, StoppedError, on_every_rank
from paropt_hpc.runs import StopRequest
from paropt_hpc.runs.signals import handling

_log = logging.getLogger(__name__)

_PATIENCE = 300  # seconds for the controller's first answer


def missing_lines(
    request: Request,
    script: BatchScript,
    environ: Mapping[str, str],
    job: JobState,
    *,
    in_shell: bool,
) -> Iterator[str]:
    """Yield what the batch script lacks, each with its consequence.

    `in_shell` means that its shell has started ``paropt run`` without ``exec``.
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
    kept = [f"{name}={variables[name]}" for name in THREAD_VARIABLES if environ.get(name)]
    chosen = [f"{name}={variables[name]}" for name in THREAD_VARIABLES if not environ.get(name)]
    parts = (("keeping", kept), ("setting", chosen))
    return "; ".join(" ".join([verb, *values]) for verb, values in parts if values)


def idle_cpus(variables: Mapping[str, str], cpus: int) -> str:
    """Return how many of a task's CPUs its numbers of threads leave idle; empty for none."""
    counts = {name: _thread_count(variables[name]) or cpus for name in THREAD_VARIABLES}
    if not (low := [name for name in THREAD_VARIABLES if counts[name] < cpus]):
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


def supervise(request: Request) -> int:
    """Run a program in the Slurm job of this process; return the exit status for the job.

    That is the program's status, or 75 if it is not finished. Raise ConfigError if this is not a
    job, or the request does not fit it.
    """
    _check(request, os.environ)
    with StopRequest() as stop, contextlib.ExitStack() as context:
        controller = Controller(os.environ)
        job = _running_job(controller)
        log = _log_file(job)
        folder = log.parent if log else Path.cwd()
        notes = RestartState(notes_path(folder, controller.job, request.command))
        if not job.restarts:
            notes.remove()  # those of an old job with the same number
        if (status := notes.status) is not None:
            notes.remove()
            _log.info("the run has already ended, with status %d", status)
            return status
        text = controller.script() if job.is_batch else ""
        script = read_script(text)
        environ = job_variables(os.environ, controller.record, text)
        controller.environ = job_steps.job_environment(environ)
        plan = _planned(request, script, environ, job)
        lead = make_schedule(plan, job.end - time.time(), notes.zero_exits).lead
        _explain(plan, script, controller, job, lead)
        # `#SBATCH --signal=B:...` may name any signal.
        if plan.warning in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGINT}:
            context.enter_context(handling(plan.warning, stop.note))
        if job.restarts:
            shared_memory_cleanup.remove_leftovers(controller, job)
        if plan.stands_by:
            context.enter_context(standing_by(plan, controller, job.hosts, notes, log))
        supervision = Supervisor(plan, controller, notes, stop)
        status = supervision.run()
        if status is None and supervision.requeue():
            if _is_in_shell():
                supervision.await_end()
            return StoppedError.status
        notes.remove()
        if status is None and job.is_batch and _is_in_shell() and script.ignores_status:
            _log.warning("cancelling the job: its script would go on as if all were done")
            supervision.cancel()
        return StoppedError.status if status is None else status


def _is_in_shell() -> bool:
    """Return whether the shell of the batch script has started this process without exec."""
    return os.environ.get("SLURM_TASK_PID", str(os.getsid(0))) != str(os.getpid())


def _check(request: Request, environ: Mapping[str, str]) -> None:
    if "SLURM_JOB_ID" not in environ:
        raise ConfigError(
            "paropt run takes the place of srun in a batch script, but this is no Slurm job "
            "(SLURM_JOB_ID is not set); submit one by `paropt submit -- PROGRAM`, or use mpiexec"
        )
    if launcher_env.find(environ) is not None:
        raise on_every_rank(
            ConfigError("paropt run starts srun itself; remove the launcher before it")
        )
    for program in ("srun", "scontrol", "scancel", *([] if request.srun else request.command[:1])):
        if shutil.which(program) is None:
            raise ConfigError(f"{program} is not on the job's PATH; load the module that has it")


def _running_job(controller: Controller) -> JobState:
    deadline = time.monotonic() + _PATIENCE
    while (job := controller.state()) is None:
        if time.monotonic() > deadline:
            raise ConfigError(
                f"`scontrol show job {controller.job}` has not answered for {_PATIENCE} s; "
                "paropt run needs Slurm's commands, so start it outside any container"
            )
        time.sleep(_PATIENCE / 60)
    if not job.awaits_requeue:
        raise ConfigError(f"job {controller.job} is {job.state}; paropt run needs a running job")
    return job


def _log_file(job: JobState) -> Path | None:
    """Return the file to which this process writes, or else the job's."""
    files = Path("/proc/self/fd/1"), Path(job.log or os.devnull), Path("/proc/self/fd/2")
    return next((file.resolve() for file in files if file.is_file()), None)


def _planned(
    request: Request, script: BatchScript, environ: Mapping[str, str], job: JobState
) -> Plan:
    """Make the plan, with the plugin and the variables that the MPI library needs."""
    mpi = request.mpi or environ.get("SLURM_MPI_TYPE") or plugin_of_library()
    plan = make_plan(request._replace(mpi=mpi), script, environ, job)
    if mpi == "pmi2":
        plan.variables.update(pmi2_variables(request.command, environ, request.srun_options))
    if job_steps.starts_directly(plan, environ):
        return plan
    command = with_recorded_status(tuple(request.command))
    return plan._replace(request=plan.request._replace(command=command))


def _explain(
    plan: Plan, script: BatchScript, controller: Controller, job: JobState, lead: int
) -> None:
    """Tell the user what the job lacks, what is going to run, and the lead of this start."""
    environ = controller.environ
    for text in missing_lines(plan.request, script, environ, job, in_shell=_is_in_shell()):
        _log.warning("%s", text)
    variables = job_steps.program_environment(plan, environ, job.hosts)
    ranks = launcher_env.number(variables, ["SLURM_NTASKS"]) or len(job.hosts)
    threads = ranks * (plan.cpus_per_task or 1)
    if shares_cores(controller.node(job.hosts[0]), environ, threads, job.cpus):
        _log.info(
            "the CPUs of this job are hyperthreads, so its threads share cores; for a core each, "
            "add `#SBATCH --hint=nomultithread`"
        )
    if len(job.hosts) > 1 and (ports := unused_ports(plan.request.command, variables)):
        _log.warning(
            "PyPI's MPICH needs MPIR_CVAR_CH4_NETMOD=ofi under srun, and then connects the nodes "
            "by TCP, so the RDMA port %s stays unused; for its speed, load the site's MPI library "
            "and install paropt-hpc against it",
            ", ".join(ports),
        )
    if "SLURM_STEPMGR" in environ and plan.stands_by:
        _log.info("with Slurm's step manager the job is requeued if it loses a node")
    if job_steps.starts_directly(plan, environ):
        _log.info("srun starts this command directly: it must be the process that saves (use exec)")
    signals = lead and math.isfinite(job.limit)
    stops = f"; SIGTERM {lead} s before the time limit" if signals else ""
    _log.info("job %s runs on %s%s", controller.job, job.nodelist, stops)
    _log.info("%s", _threads_line(plan.variables, environ))
    if idle := idle_cpus(plan.variables, plan.cpus_per_task or 1):
        _log.info("%s", idle)
