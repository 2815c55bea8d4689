"""A slow controller costs no restart. The real `Controller` asks a model of Slurm's commands."""

import math
import signal
import subprocess

import pytest
from fake_slurm import Commands
from simulated_job import KILL_WAIT, LIMIT, Program, Start

from paropt_hpc.cluster import slurm_commands
from paropt_hpc.cluster.supervisor import job_steps, scontrol
from paropt_hpc.cluster.supervisor.decisions import LAST_MOMENT, JobState
from paropt_hpc.cluster.supervisor.plan import Request, make_plan, read_script
from paropt_hpc.cluster.supervisor.restart_state import RestartState


class Killed(Exception):
    """Slurm's SIGKILL has reached the supervisor."""


class SlowStart(Start):
    """Each command takes `delay(seconds left)`, and Slurm notices the limit `late`, as it may.

    The end of the job sends SIGTERM to all its processes, also to a waiting command. That has had
    no effect then, unless `loses_answer`.
    """

    def __init__(self, program, plan, delay, *, restarts=0, left=400, late=0, **events):
        super().__init__(program, plan, restarts, left, 0)
        self.requeued_at = self.signalled_at = None
        self.requests = 0
        self._delay = delay
        self._restarts = restarts
        self._loses_answer = events.get("loses_answer", False)
        self._cancelled = LIMIT - events.get("cancelled", -math.inf)
        self._ends_at = min(LIMIT + late, self._cancelled)
        self._killed_at = self._ends_at + KILL_WAIT
        self._has_ended = False
        self._monitor.close = lambda: self.sleep(events.get("closing", 0))
        self._commands = Commands()
        self._commands.job = self._job
        self._commands.steps = lambda: {"0": "program"} if self._status is None else {}
        self._commands.signal = self._signal
        self._commands.requeue = self._requeue
        self.environ = {"SLURM_JOB_NUM_NODES": "2"}
        real = scontrol.Controller({"SLURM_JOB_ID": "7"})
        for name in "state", "await_state", "steps", "signal", "requeue":
            setattr(self, name, getattr(real, name))

    def run(self, monkeypatch, notes):
        monkeypatch.setattr(slurm_commands, "run", self._command)
        monkeypatch.setattr(scontrol, "time", self)
        try:
            return super().run(monkeypatch, notes)
        except Killed:
            return None if self.is_requeued else "killed"

    def sleep(self, seconds):
        """Return whether the job has ended meanwhile."""
        had_ended, until = self._has_ended, self.now + seconds
        while self.now < until and self._has_ended == had_ended:
            self.now += 0.1
            self._tick()
        return self._has_ended != had_ended

    def wait(self, seconds):
        self.sleep(0.5)
        if self._status is None:
            raise subprocess.TimeoutExpired("srun", seconds)
        return self._status

    def _tick(self):
        if self.now >= self._killed_at:
            raise Killed
        if self.begun is not None and self._status is None:
            self._work()
        if self.now >= self._ends_at and not self._has_ended:
            self._has_ended = True
            self._stop.number = signal.SIGTERM
            self._terminate()

    def _terminate(self):
        if self.begun is not None and self._status is None:
            self.signalled_at = self.signalled_at or LIMIT - self.now
            self._to_task(signal.SIGTERM)

    def _command(self, *command, env):
        if "hostnames" in command:  # it needs no controller
            return subprocess.CompletedProcess(command, *self._commands.answer(command, env))
        is_killed = self.sleep(self._delay(LIMIT - self.now))
        if is_killed and not (self._loses_answer and "requeue" in command):
            return subprocess.CompletedProcess(command, -signal.SIGTERM, "", "")
        status, *output = self._commands.answer(command, env)
        return subprocess.CompletedProcess(
            command, -signal.SIGTERM if is_killed else status, *output
        )

    def _signal(self, number, step):
        if number == signal.SIGTERM:
            self._terminate()

    def _requeue(self):
        self.requests += 1
        self.is_requeued = True
        self.requeued_at = LIMIT - self.now
        self._restarts += 1
        self._ends_at = min(self._ends_at, self.now)
        self._killed_at = self._ends_at + KILL_WAIT

    def _job(self):
        is_over = self._has_ended or self.is_requeued
        is_timeout = is_over and LIMIT <= self._ends_at < self._cancelled
        return {
            "JobState": "COMPLETING" if is_over else "RUNNING",
            "Reason": "TimeLimit" if is_timeout else "None",
            "Restarts": self._restarts,
            "EndTime": self._ends_at if is_over else LIMIT,
            "NodeList": "n1" if is_over else "n1,n2",  # only those that are still busy
        }


@pytest.fixture
def run(monkeypatch, tmp_path):
    def started(program, delay, request=(), **events):
        job = JobState("RUNNING", ("n1",), 0, LIMIT)
        plan = make_plan(Request(("program",), **dict(request)), read_script(""), {}, job)
        start = SlowStart(program, plan, delay, **events)
        with monkeypatch.context() as patch:
            start.status = start.run(patch, RestartState(tmp_path / "notes"))
        return start

    return started


def endless(answer="dies"):
    return Program(math.inf, answer)


def stalls(seconds, since=LAST_MOMENT + 1):
    """Return the delays of a controller that is quick until so long before the limit."""
    return lambda left: seconds if left < since else 0


@pytest.mark.parametrize("delay", [0.5, 1, 2, 5, 8])
def test_the_signal_leaves_time_for_a_requeue_before_the_limit(run, delay):
    start = run(endless(), lambda _: delay)
    assert (start.status, start.requests) == (None, 1)
    assert start.signalled_at < min(120, 16 * delay + 1)
    assert start.requeued_at > 0


def test_a_quick_controller_leaves_the_program_all_its_time(run):
    start = run(endless(), lambda _: 0.2)
    assert 0 < start.requeued_at < start.signalled_at <= LAST_MOMENT


def test_a_controller_that_slows_down_while_the_signal_is_withheld_is_noticed(run):
    assert run(endless(), stalls(3, since=70)).requeued_at > 0


@pytest.mark.parametrize("answer", ["dies", "ignores", "goes on"])
@pytest.mark.parametrize("delay", [1, 2, 3, 4, 6, 8, 14])
@pytest.mark.parametrize("loses_answer", [False, True])
def test_a_job_that_reaches_its_limit_is_requeued_once(run, delay, answer, loses_answer):
    """The limit meets each of the commands in turn."""
    start = run(endless(answer), stalls(delay), loses_answer=loses_answer)
    assert (start.status, start.requests) == (None, 1)


@pytest.mark.parametrize("delay", [0, 1, 2, 4, 8])
@pytest.mark.parametrize("cancelled", [100, 6, 4, 2, 1])
def test_a_cancelled_job_is_not_requeued_afterward(run, delay, cancelled):
    start = run(endless("ignores"), stalls(delay), cancelled=cancelled)
    assert not start.is_requeued or start.requeued_at > cancelled


@pytest.mark.parametrize("rule", [{"once": True}, {"max_restarts": 0}])
def test_the_limit_overrules_no_reason_against_a_requeue(run, rule):
    start = run(endless(), stalls(4), rule)
    assert start.requests == 0


@pytest.mark.parametrize("spare", [5.5, 7, 8, 11, 14])
@pytest.mark.parametrize("since", [6, 16, 21])
def test_a_program_that_finishes_while_slurm_is_silent_does_not_run_again(run, spare, since):
    program = Program(400 - spare, "dies")
    start = run(program, stalls(22, since), {"signal_before": 0})
    assert (start.status, start.requests, program.finishes) == (0, 0, 1)


@pytest.mark.parametrize("has_records", [False, True])
def test_nor_does_one_whose_signal_monitor_ends_only_after_the_limit(run, monkeypatch, has_records):
    monkeypatch.setattr(job_steps, "has_records", lambda *_: has_records)
    start = run(Program(400 - 7, "dies"), stalls(0), closing=10)
    assert (start.status, start.requests) == (0, 0)


def test_starts_that_time_out_before_the_program_begins_end_after_the_second(run, caplog):
    starts = [run(endless(), lambda _: 3, restarts=restarts, left=2) for restarts in (0, 1)]
    assert [one.requests for one in starts] == [1, 0]
    assert "two starts in a row were too late" in caplog.text


def test_a_program_that_ends_after_the_limit_finishes_at_most_three_times(run):
    program = Program(400 + 3, "goes on")
    restarts = 0
    while run(program, stalls(6), restarts=restarts).is_requeued:
        restarts += 1
    assert 1 <= program.finishes <= 3
