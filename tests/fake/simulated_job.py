"""One start of a job on a simulated clock: the real `Supervisor`, with a model of all it calls."""

import contextlib
import math
import subprocess
from dataclasses import dataclass
from signal import SIGTERM
from types import SimpleNamespace

from paropt_hpc._util import stopwatch
from paropt_hpc.cluster.supervisor import loop, rank_wrapper, time_limit
from paropt_hpc.cluster.supervisor.decisions import JobState
from paropt_hpc.cluster.supervisor.exit_records import ExitRecords

LIMIT = 3600
KILL_WAIT = 30
TICK = 0.5


@dataclass
class Program:
    """A program, and what it has achieved in all starts; times are seconds."""

    work: float
    answer: str  # to a signal: "dies", "ignores", "goes on" or "saves"
    status: int = 0  # after a save
    only_sigterm: bool = False  # it goes on after other signals
    saves_regularly: bool = False
    startup: float = 0  # until it has its handlers
    save_time: float = 0
    done: float = 0
    saves: int = 0
    finishes: int = 0


class MemoryRecords(ExitRecords):
    def __init__(self):
        self.folder = "records"
        self.links = {}
        self._holds = False
        self._due = math.inf

    def _read(self, name):
        return self.links.get(name)

    def _write(self, name, value):
        self.links.setdefault(name, value)


class Start:
    """Stands for the clock, Slurm's controller, the helper steps, and srun with its one rank.

    Slurm sends the signal of the batch script `warned` seconds before the limit. With
    `bypasses_task` it reaches the program directly, as under ``proctrack/linuxproc``.
    """

    job = "7"

    def __init__(self, program, plan, restarts, left, warned, *, bypasses_task=False):
        self.program = program
        self.plan = plan
        self.environ = {}
        self.now = LIMIT - left
        self.begun = None
        self.is_requeued = False
        self._state = JobState("RUNNING", ("n1",), 0, LIMIT, restarts=restarts)
        self._warning_at = LIMIT - warned if warned else math.inf
        self._bypasses_task = bypasses_task
        self._records = MemoryRecords()
        self._stop = SimpleNamespace(number=0)
        self._monitor = SimpleNamespace(number=0, close=lambda: None)
        self._saved_at = math.inf
        self._killed_at = LIMIT + KILL_WAIT
        self._status = None
        self._held = 0

    def run(self, monkeypatch, notes):
        """Return the job's status, or None if it is requeued."""
        probe = SimpleNamespace(may_handle=self._handles, update=lambda: None, close=lambda: None)
        for module in (loop, time_limit, stopwatch):
            monkeypatch.setattr(module, "time", self)
        monkeypatch.setattr(time_limit, "HandlerProbe", lambda *_, **__: probe)
        monkeypatch.setattr(loop, "SignalMonitor", lambda *_: self._monitor)
        monkeypatch.setattr(loop, "ExitRecords", lambda *_: contextlib.nullcontext(self._records))
        monkeypatch.setattr(loop.restart_state, "why_no_progress", lambda *_: "")
        monkeypatch.setattr(subprocess, "Popen", self._begin)
        supervisor = loop.Supervisor(self.plan, self, notes, self._stop)
        status = supervisor.run()
        if status is None and not supervisor.requeue():
            status = 75
        return None if self.is_requeued else status

    def time(self):
        return self.now

    monotonic = time

    def state(self):
        return self._state

    await_state = state

    def steps(self):
        return {"7.0"} if self._status is None else set()

    def hides_steps(self):
        return False

    def node_is_lost(self, hosts):
        return False

    def signal(self, name, targets):
        self._to_task(SIGTERM if name == "TERM" else int(name))
        return True

    def requeue(self):
        self.is_requeued = True
        self._state = self._state._replace(state="COMPLETING", end=math.inf)
        self._killed_at = self.now + KILL_WAIT
        self._stop.number = SIGTERM
        return ""

    def wait(self, seconds):
        self.now += TICK
        if self.now >= self._warning_at:
            self._warn()
        if self._held and not self._records.is_holding():
            self._to_task(self._held)
        if self._status is None:
            self._work()
        if self._status is None:
            raise subprocess.TimeoutExpired("srun", seconds)
        return self._status

    def _begin(self, command, env):
        self.begun = self.now
        return self

    def _warn(self):
        self._warning_at = math.inf
        if self.plan.warning:
            self._stop.number = self.plan.warning
        else:
            self._monitor.number = self.plan.stop_signals[-1]
            self._to_task(self._monitor.number)

    def _handles(self, number):
        is_ready = self.now >= self.begun + self.program.startup
        return is_ready and self.program.answer in ("goes on", "saves")

    def _to_task(self, number):
        records = self._records
        if number == self._held:
            self._held = 0
        elif (
            records._holds
            and number == records.links[rank_wrapper.HOLD]
            and not self._bypasses_task
        ):
            self._held = number
            records.links[rank_wrapper.HELD] = 0
            return
        records.links.setdefault(rank_wrapper.SIGNALLED.format(number), 1000 * self.now)
        self._to_program(number)

    def _to_program(self, number):
        program = self.program
        if program.answer != "ignores" and not self._handles(number):
            self._status = 128 + number
            if program.saves_regularly:
                program.done += (self.now - self.begun) // 20 * 20
            return
        self._records.links[rank_wrapper.CAUGHT] = 0
        obeys = program.answer == "saves" and (number == SIGTERM or not program.only_sigterm)
        if obeys and self._saved_at == math.inf:
            self._saved_at = self.now + program.save_time

    def _work(self):
        program = self.program
        worked = self.now - self.begun
        if self.now >= self._saved_at:
            program.done += worked - program.save_time
            program.saves += 1
            self._status = program.status
        elif self._saved_at == math.inf and program.done + worked >= program.work:
            program.finishes += 1
            self._status = 0
        elif self.now >= self._killed_at:
            self._status = 137
