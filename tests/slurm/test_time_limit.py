"""A job uses the time that it has, and takes no more allocations than it needs."""

import pytest
from batch_job import Job
from cluster import _until
from code_blocks import ROOT

pytestmark = pytest.mark.timeout(600)

ONCE, RESTARTING = ROOT / "slurm/once.sbatch", ROOT / "slurm/mpi4py.sbatch"
ACCEL = "-m", "paropt_hpc.accel"
HEAD = """
import os, re, signal, subprocess, sys, time
from pathlib import Path
from mpi4py import MPI
comm = MPI.COMM_WORLD
shown = subprocess.getoutput("SLURM_TIME_FORMAT=%s scontrol --all show job $SLURM_JOB_ID")
def sleep_until(left):
    time.sleep(max(0, int(re.search(r"EndTime=(\\d+)", shown)[1]) - left - time.time()))
"""
DEADLOCK = """
print("sum", comm.allreduce(1))
while not comm.iprobe():
    time.sleep(0.5)
"""
# Each start has the time for one of four parts.
SAVES_BY_ITSELF = """
done = comm.bcast(len(list(Path().glob("part-*"))))
comm.barrier()
Path(f"part-{done}").touch()
if done < 3:
    time.sleep(1000)
"""
LATE_HANDLER = """
if os.environ.get("SLURM_RESTART_COUNT"):
    sys.exit()
sleep_until(20)
if comm.rank == 1:
    signal.signal(signal.SIGTERM, lambda *_: (print("saved"), os._exit(75)))
time.sleep(1000)
"""
GOES_ON = """
import signal, time
signal.signal(signal.SIGUSR1, lambda *_: print("warned"))
time.sleep(55)
print("the result")
"""
STALLS = """#!/bin/bash
if [[ $1 == requeue || $1 == --signal=TERM ]] && mkdir stalled 2>/dev/null; then exec sleep 1000; fi
PATH=${PATH#*:} exec "${0##*/}" "$@"
"""


@pytest.fixture(autouse=True)
def idle_nodes(slurm):
    yield
    slurm.cancel_all()
    slurm.repair()


def submit(slurm, folder, code, *arguments):
    (folder / "solver.py").write_text(HEAD + code)
    return Job(slurm, folder, *arguments, "solver.py")


def test_a_deadlock_takes_one_allocation(slurm, folder):
    job = submit(slurm, folder, DEADLOCK, "--time=1", "--ntasks=4", ONCE, *ACCEL)
    assert job.end() == ("TIMEOUT", 0), job.log()
    assert job.log().count("sum 4") == 4
    assert "SIGTERM" not in job.log()
    assert "paropt: warning" not in job.log()


def test_a_plain_program_may_end_shortly_before_its_limit(slurm, folder):
    job = submit(slurm, folder, "sleep_until(15)", "--time=2", RESTARTING, *ACCEL)
    assert job.end() == ("COMPLETED", 0), job.log()
    assert "no process handles SIGTERM" in job.log()
    assert "error" not in job.log()


def test_a_program_that_saves_by_itself_finishes_over_four_starts(slurm, folder):
    job = submit(slurm, folder, SAVES_BY_ITSELF, "--time=1", RESTARTING)
    for restart in (1, 2, 3):
        job.shows(f"restart {restart} of")
    assert job.end() == ("COMPLETED", 3), job.log()


def test_the_signal_comes_once_a_rank_handles_it(slurm, folder):
    (folder / "solver.py").write_text(HEAD + LATE_HANDLER)
    line = "exec paropt run --signal-before=35 -- python solver.py"
    job = Job.of(slurm, folder, "-N2 --time=1 --open-mode=append", line)
    assert job.end() == ("COMPLETED", 1), job.log()
    assert job.log().index("no process handles") < job.log().index("saved")
    assert "has not ended in time" not in job.log()


def test_a_handler_in_another_step_gets_the_signal(slurm, folder):
    lines = (
        "((SLURM_RESTART_COUNT)) && exit",
        "srun --overlap bash -c 'trap \"echo saved; exit\" TERM; sleep 100 & wait' &",
        "exec paropt run --overlap --signal-before=40 -- sleep 100",
    )
    job = Job.of(slurm, folder, "--time=1 --open-mode=append", *lines)
    assert job.end() == ("COMPLETED", 1), job.log()
    assert "saved\n" in job.log()
    assert "no process handles" not in job.log()


def test_two_late_starts_end_the_job(slurm, folder):
    line = "sleep 2; exec paropt run --signal-before=59 -- true"
    job = Job.of(slurm, folder, "--time=1 --open-mode=append", line)
    assert job.end() == ("FAILED", 1), job.log()
    assert "two starts in a row were too late" in job.log()


def test_a_program_that_goes_on_after_slurms_signal_completes(slurm, folder):
    (folder / "solver.py").write_text(GOES_ON)
    options = "--time=2 --signal=USR1@70 --open-mode=append"
    job = Job.of(slurm, folder, options, "exec paropt run python solver.py")
    job.shows("restart 1 of")
    assert job.end() == ("COMPLETED", 2), job.log()
    assert (job.log().count("the result"), job.log().count("warned")) == (3, 2)


@pytest.mark.parametrize(
    ("command", "failure", "status"),
    [
        ((ONCE, *ACCEL), "1 / 0", 1),
        ((ONCE,), "sys.exit(3)", 3),
        ((RESTARTING,), "1 / 0", 1),
        ((ONCE,), "os.kill(os.getpid(), 9)", 137),
    ],
)
def test_a_failure_has_its_own_status(slurm, folder, command, failure, status):
    job = submit(slurm, folder, f"comm.rank == 1 and {failure}\ntime.sleep(100)", *command)
    assert job.end() == ("FAILED", 0), job.log()
    assert slurm.job(job.number)["ExitCode"] == f"{status}:0", job.log()
    assert ("ZeroDivisionError" in job.log()) == (status == 1)


@pytest.mark.parametrize("command", ["scontrol", "scancel"], ids=["during", "before"])
def test_a_job_whose_limit_passes_while_slurm_is_silent_restarts(slurm, folder, command):
    """The first order of that command is still waiting when the limit's SIGTERM ends it."""
    (folder / "bin").mkdir()
    wrapper = folder / "bin" / command
    wrapper.write_text(STALLS)
    wrapper.chmod(0o755)
    lines = (
        "((SLURM_RESTART_COUNT)) && exit",
        "export PATH=$PWD/bin:$PATH",
        "exec paropt run -- bash -c 'trap \"\" TERM; sleep 1000'",
    )
    job = Job.of(slurm, folder, "--time=1 --open-mode=append", *lines)
    job.shows("requeueing the job")
    _until(lambda: slurm.job(job.number)["Restarts"] == "1", "the requeue", 120, job.log)
    assert job.end() == ("COMPLETED", 1), job.log()
    assert "DUE TO TIME LIMIT" in job.log()
