"""Which processes of a job count as handling a signal, and what counts as doubt."""

import contextlib
import os
import shlex
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest

from paropt_hpc.cluster.supervisor import handler_probe, handler_scan, rank_wrapper

BLOCK = "pthread_sigmask(SIG_BLOCK, [SIGTERM])"
CATCH = "signal(SIGTERM, print)"
JOB = str(os.getpid())


@contextlib.contextmanager
def running(records, setup, wait="pause()", **variables):
    """Run Python as a rank, behind a shell and without its variables."""
    code = f"from signal import *; {setup}; print(flush=True); {wait}"
    line = shlex.join(["env", "-i", sys.executable, "-S", "-c", code]) + "; true"
    command = sys.executable, "-I", "-S", rank_wrapper.__file__, records, "15", "bash", "-c", line
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=os.environ | variables, **pipes) as task:
        try:
            task.stdout.readline()
            yield
        finally:
            task.kill()


def found(records):
    handled, steps = handler_scan.look(JOB, str(records))
    return rank_wrapper._has(handled, signal.SIGTERM), steps


@pytest.mark.parametrize(
    ("setup", "wait", "handles"),
    [
        ("pass", "pause()", False),
        ("signal(SIGTERM, SIG_IGN); signal(SIGUSR1, print)", "pause()", False),
        (CATCH, "pause()", True),
        (BLOCK, "pause()", True),
        (BLOCK, "sigwait([SIGTERM])", True),
    ],
)
def test_a_program_behind_a_shell(tmp_path, setup, wait, handles):
    with running(tmp_path, setup, wait):
        assert found(tmp_path) == (handles, {handler_scan.PROGRAM})


@pytest.mark.parametrize(
    ("job", "expected"), [(JOB, (True, {"3"})), (f"{JOB}1", (False, set()))], ids=["own", "other"]
)
def test_other_steps_count_and_other_jobs_do_not(tmp_path, job, expected):
    with running(tmp_path / "other", CATCH, SLURM_JOB_ID=job, SLURM_STEP_ID="3"):
        assert found(tmp_path) == expected


@pytest.mark.parametrize(
    ("second_node", "listed", "seconds", "may_handle"),
    [
        ("1 2 program", {"7.1"}, 6, False),
        ("1 2 program 2", {"7.1", "7.2"}, 6, False),
        ("1 16384 program", {"7.1"}, 6, True),
        ("1 2 program", {"7.1", "7.2"}, 6, True),  # a step is not seen
        ("1 2 program", {"7.1"}, 60, True),  # the reports have stopped
        ("garbage", {"7.1"}, 6, True),
    ],
)
def test_only_fresh_reports_on_all_nodes_and_steps_rule_a_handler_out(
    slurm, monkeypatch, second_node, listed, seconds, may_handle
):
    reports = f"a prolog\n{handler_scan.MARK} 0 2 program\n{handler_scan.MARK} {second_node}"
    slurm.configure(helpers={"paropt-handler-probe": f"cat <<< '{reports}'; cat"})
    clock = SimpleNamespace(read=lambda: 0)
    monkeypatch.setattr(handler_probe, "Stopwatch", lambda _: clock)
    controller = SimpleNamespace(steps=lambda: listed, has_overlapping_steps=lambda: True)
    controller.environ = os.environ | {"SLURM_JOB_ID": "7"}
    with contextlib.closing(
        handler_probe.HandlerProbe(controller, ["a", "b"], "", by_srun=True)
    ) as step:
        step.update(60)
        clock.read = lambda: seconds
        assert step.may_handle(signal.SIGTERM) == may_handle
    (started,) = slurm.started("paropt-handler-probe")
    assert started["options"]["input"] == "all"  # each task ends with its input


def test_a_program_that_is_just_entering_sigwait_counts(monkeypatch):
    samples = iter([(0, 0)])
    waiting = handler_scan._ALL_SIGNALS, 0
    monkeypatch.setattr(handler_scan, "_sample", lambda *_, **__: next(samples, waiting))
    assert rank_wrapper._has(handler_scan._handled([1], sees_waits=True), signal.SIGTERM)
