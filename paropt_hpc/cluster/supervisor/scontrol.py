"""Queries and orders about one running job, through Slurm's commands."""

import contextlib
import math
import re
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence

from paropt_hpc._util.launcher_env import number
from paropt_hpc.cluster import slurm_commands
from paropt_hpc.cluster.supervisor import job_steps
from paropt_hpc.cluster.supervisor.decisions import JobState

STANDBY, SIGNAL_MONITOR = "paropt-standby", "paropt-signal-monitor"  # names of steps
HANDLER_PROBE = "paropt-handler-probe"
_RETRY = 5  # seconds
_MAX_PROBE = 30  # seconds for all nodes to start a task
_OVERLAP_SINCE = 22  # the year in Slurm's version
_SILENCE = re.compile("timed out|Unable to contact|no answer")  # of the controller


class Controller:
    """Slurm's view of the job whose variables are in `environ`."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.environ = job_steps.job_environment(environ)
        self.job = environ["SLURM_JOB_ID"]
        # The number of one element of an array is also that of the whole array. Otherwise these
        # variables prove nothing: a job inherits them from an element that has submitted it.
        if self.job == environ.get("SLURM_ARRAY_JOB_ID") and "SLURM_ARRAY_TASK_ID" in environ:
            self.job += f"_{environ['SLURM_ARRAY_TASK_ID']}"
        self.record: dict[str, str] = {}  # the fields of the last `state`
        self._scontrol_answers = False
        self._begun = int(time.time())
        self._restarts: int | None = None  # before this start; a requeue counts at once
        self._hosts: dict[str, tuple[str, ...]] = {"": (), "(null)": ()}

    def state(self) -> JobState | None:
        """Return the state of the job; None if the controller does not answer."""
        query = "scontrol", "--all", "--oneliner", "show", "job", self.job
        done = self._run(*query)
        if done.returncode == -signal.SIGTERM:  # the job is ending, so there is no time to pause
            done = self._run(*query)
        if slurm_commands.is_forgotten(done):
            return JobState("UNKNOWN", (), 0, math.inf)
        record = _job_record(done.stdout)
        self._scontrol_answers |= bool(record)
        if not self._scontrol_answers and not _SILENCE.search(done.stderr):
            record = self._record_by_squeue()
        if not record or (hosts := self._expanded(record.get("NodeList", ""))) is None:
            return None
        self.record = record
        unlimited = record.get("TimeLimit") == "UNLIMITED"
        restarts = number(record, ["Restarts"]) or 0
        if self._restarts is None:
            self._restarts = restarts
        return JobState(
            record["JobState"],
            hosts,
            start=number(record, ["StartTime"]) or 0,
            end=math.inf if unlimited else number(record, ["EndTime"]) or math.inf,
            cpus=number(record, ["NumCPUs"]) or 0,
            restarts=restarts,
            preempted=bool(number(record, ["PreemptTime"])),
            may_requeue=record.get("Requeue") != "0",
            is_batch=record.get("BatchFlag") != "0",
            log=record.get("StdOut", ""),
            nodelist=record.get("NodeList", ""),
            timed_out=_has_timed_out(record) and restarts == self._restarts,
        )

    def _record_by_squeue(self) -> dict[str, str]:
        """Return the main fields, for a site whose scontrol does not describe jobs to users."""
        record = {
            "StartTime": self.environ.get("SLURM_JOB_START_TIME", str(self._begun)),
            "Restarts": self.environ.get("SLURM_RESTART_COUNT", "0"),
        }
        codes = {"JobState": "%T", "NodeList": "%N", "EndTime": "%e", "Reason": "%r"}
        for name, code in codes.items():
            if name == "Reason" and record["JobState"] != "COMPLETING":
                continue
            done = self._run("squeue", "--noheader", f"--jobs={self.job}", f"--format={code}")
            if done.returncode:
                return {}
            record[name] = done.stdout.partition("\n")[0].strip()
        return record if record["JobState"] else {}

    def has_overlapping_steps(self) -> bool:
        """Return whether ``--overlap`` leaves other steps all memory and GPUs: since 22.05."""
        found = re.search(r"(\d+)\.\d+", self._run("scontrol", "--version").stdout)
        return found is None or int(found[1]) >= _OVERLAP_SINCE

    def await_state(self) -> JobState:
        """Return the state of the job; it cannot end without its controller, so this waits."""
        while (job := self.state()) is None:
            time.sleep(_RETRY)
        return job

    def script(self) -> str:
        """Return the text of the batch script; empty if there is none."""
        done = self._run("scontrol", "write", "batch_script", self.job, "-")
        return "" if done.returncode else done.stdout

    def node(self, name: str) -> dict[str, str]:
        """Return the description of a node."""
        done = self._run("scontrol", "--all", "--oneliner", "show", "node", name)
        return next(iter(slurm_commands.records(done.stdout)), {})

    def steps(self) -> set[str]:
        """Return the steps that srun has started, except the supervisor's own.

        ``squeue --steps`` would omit those of hidden partitions, and those of a step manager.
        """
        done = self._run("scontrol", "--all", "--oneliner", "show", "step", self.job)
        return {
            step["StepId"]
            for step in slurm_commands.records(done.stdout)
            if re.search(r"\.[0-9]+$", step.get("StepId", ""))
            and step.get("Name") not in (STANDBY, SIGNAL_MONITOR, HANDLER_PROBE)
        }

    def hides_steps(self) -> bool:
        """Return whether Slurm lists no step at all, not even that of the batch script."""
        done = self._run("scontrol", "--all", "--oneliner", "show", "step", self.job)
        has_answered = not done.returncode or "not found" in done.stdout  # that has status 1
        return has_answered and "StepId=" not in done.stdout

    def signal(self, name: str, targets: Sequence[str]) -> bool:
        """Signal the tasks of steps, or of the whole job; return whether Slurm has accepted it."""
        return bool(targets) and not self._run("scancel", f"--signal={name}", *targets).returncode

    def cancel(self) -> None:
        """End the job."""
        self._run("scancel", self.job)

    def requeue(self) -> str:
        """Requeue the job; return Slurm's reason if it refuses."""
        has_timed_out = False
        while True:
            done = self._run("scontrol", "requeue", self.job)
            if not done.returncode:
                return ""
            if is_silent := _SILENCE.search(done.stderr):
                time.sleep(_RETRY)
            # The answer may be lost, and the SIGTERM of a requeue may end scontrol itself.
            job = self.await_state()
            if not job.awaits_requeue:
                return ""
            if job.timed_out and not has_timed_out:  # so may that of the time limit
                has_timed_out = True
            elif not is_silent:
                return done.stderr.strip() or f"scontrol has ended with status {done.returncode}"

    def set_nodes(self, count: int) -> str:
        """Give the requeued job exactly so many nodes; return Slurm's reason if it refuses."""
        order = "scontrol", "update", f"JobId={self.job}", f"NumNodes={count}-{count}"
        done = self._run(*order)
        if done.returncode == -signal.SIGTERM:  # that of the requeue
            done = self._run(*order)
        return (done.stderr.strip() or f"status {done.returncode}") if done.returncode else ""

    def on_each_node(self, hosts: Sequence[str], *command: str) -> subprocess.CompletedProcess[str]:
        """Run a short command on each node; its output stays out of the log."""
        srun = job_steps.on_each_node(hosts, "paropt-cleanup")
        return slurm_commands.run(
            *srun, *command, env=job_steps.helper_environment(self.environ, hosts)
        )

    def node_is_lost(self, hosts: Sequence[str]) -> bool:
        """Return whether one of these nodes has failed.

        Ranks notice a dead node minutes before Slurm does. So all are well only if each still
        starts a task, or if Slurm keeps them all for twice its timeout.
        """
        begun, patience, seconds = time.monotonic(), 0, 10.0
        while len(hosts) > 1 and (job := self.await_state()).is_running:
            if job.has_lost(hosts):
                return True
            if patience and job.end - time.time() < _MAX_PROBE + 3 * _RETRY:
                return True  # there is no time for another probe
            if self._all_answer(hosts, seconds):
                break
            patience = patience or 2 * self._slurmd_timeout() + 60
            if time.monotonic() - begun > patience:
                break
            seconds = min(_MAX_PROBE, seconds * 1.5)  # a large step may be slow to start
        return self.await_state().has_lost(hosts)

    def _all_answer(self, hosts: Sequence[str], seconds: float) -> bool:
        command = [*job_steps.on_each_node(hosts, "paropt-probe"), "true"]
        environ, quiet = job_steps.helper_environment(self.environ, hosts), subprocess.DEVNULL
        with contextlib.suppress(subprocess.TimeoutExpired):
            if not subprocess.call(
                command, env=environ, stdout=quiet, stderr=quiet, timeout=seconds
            ):
                return True
            time.sleep(_RETRY)
        return False

    def _slurmd_timeout(self) -> int:
        settings = self._run("scontrol", "show", "config").stdout
        found = re.search(r"SlurmdTimeout\s*= (\d+)", settings)
        return int(found[1]) if found else 300

    def _expanded(self, nodelist: str) -> tuple[str, ...] | None:
        if nodelist not in self._hosts:
            done = self._run("scontrol", "show", "hostnames", nodelist)
            if done.returncode:
                return None
            self._hosts[nodelist] = tuple(done.stdout.split())
        return self._hosts[nodelist]

    def _run(self, *command: str) -> subprocess.CompletedProcess[str]:
        return slurm_commands.run(*command, env=self.environ | {"SLURM_TIME_FORMAT": "%s"})


def _has_timed_out(record: Mapping[str, str]) -> bool:
    """Until its processes have ended, only the reason tells such a job from a cancelled one."""
    state = record["JobState"]
    return state == "TIMEOUT" or (state == "COMPLETING" and record.get("Reason") == "TimeLimit")


def _job_record(text: str) -> dict[str, str]:
    """Return the fields of the first job: in a heterogeneous one, that of the batch script."""
    line = next((line for line in text.split("\n") if "JobState=" in line), "")
    # From Command on come the user's arguments and comment, which may look like earlier fields.
    records = slurm_commands.records(line) + slurm_commands.records(line.partition(" Command=")[0])
    return {name: value for record in records for name, value in record.items()}
