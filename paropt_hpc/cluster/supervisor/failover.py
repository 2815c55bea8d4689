"""A step on every node that takes over if the node of the batch script fails.

With ``--no-kill`` Slurm keeps such an allocation, but runs nothing in it. Then the first remaining
node supervises the job.

The step is named ``paropt-standby``. It takes over within 15 s, or a multiple of that if several
nodes have failed. With ``enable_stepmgr`` (Slurm 24.05) the job is requeued instead, because the
step manager might reuse the lost node; that is tested only against mock commands.
"""

import contextlib
import json
import logging
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from paropt_hpc.cluster.slurm_commands import await_lines
from paropt_hpc.cluster.supervisor import decisions, job_steps
from paropt_hpc.cluster.supervisor.loop import POLL, Supervisor
from paropt_hpc.cluster.supervisor.plan import Plan, Request
from paropt_hpc.cluster.supervisor.restart_state import RestartState
from paropt_hpc.cluster.supervisor.scontrol import STANDBY, Controller
from paropt_hpc.runs import StopRequest

_log = logging.getLogger(__name__)

# The orders hold Slurm's variables, a token among them. Every user can read a command line.
_ORDERS = "PAROPT_STANDBY"
_READY = "standing by in step"
_PATIENCE = 60  # seconds for all nodes to answer


@contextlib.contextmanager
def standing_by(
    plan: Plan, controller: Controller, hosts: Sequence[str], notes: RestartState, log: Path | None
) -> Iterator[None]:
    """Let all nodes stand by while the context lasts."""
    environ = controller.environ
    orders = {
        "plan": plan,
        "slurm": {name: environ[name] for name in filter(job_steps.OF_SLURM.fullmatch, environ)},
        "batch_node": environ.get("SLURMD_NODENAME", hosts[0]),
        "notes": str(notes.path),
        "log": str(log or os.devnull),
    }
    options = "--no-kill", "--kill-on-bad-exit=0", "--wait=0"
    # Without srun the program would run inside this step, and have only its GPUs.
    on_each_node = job_steps.on_each_node(hosts, STANDBY, gpus=not plan.request.srun)
    with subprocess.Popen(
        [*on_each_node, *options, *job_steps.helper("standby")],
        env=job_steps.helper_environment(environ, hosts) | {_ORDERS: json.dumps(orders)},
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        process_group=0,
    ) as srun:
        ready = [line.split()[-1] for line in await_lines(srun, _READY, len(hosts), _PATIENCE)]
        # The step needs srun no longer. On a dying node, srun or its child would cancel it.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(srun.pid, signal.SIGSTOP)
            os.killpg(srun.pid, signal.SIGKILL)
    if len(ready) < len(hosts):
        remedy = f"if {orders['batch_node']} fails, run: scontrol requeue {controller.job}"
        _log.warning("not all nodes stand by; %s", remedy)
    try:
        yield
    finally:  # the batch script may go on with other commands
        controller.signal("KILL", [f"{controller.job}.{step}" for step in {*ready}])


def stand_by() -> None:
    """Wait on this node until the job ends, or until it is the first one left; then supervise."""
    orders, node = json.loads(os.environ.pop(_ORDERS)), os.environ["SLURMD_NODENAME"]
    environ = {name: value for name, value in os.environ.items() if not name.startswith("SLURM_")}
    controller = Controller(environ | orders["slurm"])
    for number in (signal.SIGHUP, signal.SIGUSR2):  # --signal may name them; they are for the ranks
        signal.signal(number, lambda *_: None)
    with StopRequest() as stop:
        print(_READY, os.environ["SLURM_STEP_ID"], flush=True)
        _write_to(os.devnull)
        batch_node = orders["batch_node"]
        if node != batch_node and _await_turn(controller, node, batch_node, stop):
            _write_to(orders["log"])
            request, *rest = orders["plan"]
            notes = RestartState(Path(orders["notes"]))
            _take_over(Plan(Request(*request), *rest), controller, notes, stop)


def _write_to(path: str) -> None:
    with contextlib.suppress(OSError), Path(path).open("ab") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)


def _await_turn(controller: Controller, node: str, batch_node: str, stop: StopRequest) -> bool:
    """Return whether this node must take over. Later nodes ask the controller ever more rarely."""
    place: int | None = max(1, int(os.environ["SLURM_NODEID"]))
    while place:
        due = time.monotonic() + POLL * place
        while time.monotonic() < due and not stop.number:
            time.sleep(1)
        stop.number = 0  # it may have been meant for the ranks; the job's state tells
        if (job := controller.state()) is not None:
            place = decisions.standby_place(job, node, batch_node)
    return place == 0


def _take_over(plan: Plan, controller: Controller, notes: RestartState, stop: StopRequest) -> None:
    controller.signal("KILL", sorted(controller.steps()))
    supervision = Supervisor(plan, controller, notes, stop)
    if (status := supervision.run()) is None:
        if ends := supervision.requeue():
            supervision.await_end()
    else:  # only a batch script can give a job its exit status
        notes.status = status
        notes.save()
        _log.info(
            "the run has ended with status %d; the job is requeued only to tell Slurm", status
        )
        ends = not controller.await_state().awaits_requeue or not controller.requeue()
    if not ends:
        notes.remove()
        supervision.cancel()
