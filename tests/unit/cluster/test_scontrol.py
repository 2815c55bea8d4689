"""What the supervisor asks Slurm, and how it reads the answers."""

import math
import os
import signal
import subprocess

import pytest
from fake_slurm import TIMED_OUT

from paropt_hpc.cluster.supervisor.decisions import JobState
from paropt_hpc.cluster.supervisor.scontrol import SIGNAL_MONITOR, Controller
from paropt_hpc.cluster.supervisor.start import shares_cores

START, END = 1_700_000_000, 1_700_003_600
# A user's own defaults, none of which may reach the supervisor's commands.
DEFAULTS = {"SLURM_TIME_FORMAT": "relative", "SLURM_CLUSTERS": "far"}
DEFAULTS |= {"SQUEUE_STATES": "PENDING", "SCANCEL_STATE": "PENDING"}


@pytest.fixture
def controller(slurm):
    slurm.describe(StartTime=START, EndTime=END, NodeList="n1,n2,n4")
    return Controller(os.environ | DEFAULTS | {"SLURM_JOB_ID": "7"})


def test_the_record_of_a_job_is_read(slurm, controller):
    slurm.describe(Restarts=2, NumCPUs=12, StdOut="/a b/7.out")
    details = {"cpus": 12, "restarts": 2, "log": "/a b/7.out", "nodelist": "n[1-2,4]"}
    assert controller.state() == JobState("RUNNING", ("n1", "n2", "n4"), START, END, **details)
    slurm.describe(PreemptTime=END - 60, Requeue=0, BatchFlag=0)
    job = controller.state()
    assert (job.preempted, job.may_requeue, job.is_batch) == (True, False, False)


def test_a_job_without_a_limit_has_no_end(slurm, controller):
    slurm.configure(records=[{"TimeLimit": None}])
    assert controller.state().end == math.inf


def test_a_silent_controller_has_not_forgotten_the_job(slurm, controller):
    slurm.configure(error=TIMED_OUT)
    assert (controller.state(), slurm.calls("squeue")) == (None, [])
    assert not controller.hides_steps()
    slurm.configure(error="", is_forgotten=True)
    assert controller.state().state == "UNKNOWN"


@pytest.mark.parametrize("is_private", [False, True])
def test_scontrol_and_squeue_tell_the_same(slurm, controller, is_private):
    slurm.configure(is_private=is_private)
    job = controller.state()
    assert (job.state, job.hosts, job.end) == ("RUNNING", ("n1", "n2", "n4"), END)
    for reason in "None", "TimeLimit":
        slurm.describe(JobState="COMPLETING", Reason=reason)
        assert controller.state().timed_out == (reason == "TimeLimit")


@pytest.mark.parametrize(
    ("version", "overlaps"), [("slurm 21.08.8", False), ("slurm 24.05.1", True)]
)
def test_the_version_is_read(slurm, controller, version, overlaps):
    slurm.configure(version=version)
    assert controller.has_overlapping_steps() == overlaps


def test_the_script_the_nodes_and_the_settings_are_read(slurm, controller):
    (slurm.folder / "script").write_text("#!/bin/sh\nparopt run -- a\n")
    slurm.configure(nodes={"n1": {}, "n2": {"threads": 2}}, slurmd_timeout=45)
    assert controller.script() == "#!/bin/sh\nparopt run -- a\n"
    shared = [shares_cores(controller.node(name), {}, 4, 4) for name in ("n1", "n2", "n3")]
    assert shared == [False, True, False]
    assert controller._slurmd_timeout() == 45


def test_the_steps_of_the_program_are_listed_and_signalled(slurm, controller):
    signalled = []
    slurm.steps = lambda: {"0": SIGNAL_MONITOR, "1": "a", "2": "b"}
    slurm.signal = lambda *what: signalled.append(what)
    assert (controller.steps(), controller.hides_steps()) == ({"7.1", "7.2"}, False)
    assert controller.signal("TERM", ["7.1", "7.2"])
    controller.cancel()
    assert signalled == [(signal.SIGTERM, "1"), (signal.SIGTERM, "2"), (signal.SIGKILL, "")]


def test_steps_are_hidden_only_if_that_of_the_script_is(slurm, controller):
    assert (controller.steps(), controller.hides_steps()) == (set(), False)
    slurm.configure(unlisted=["batch", "numbered"])
    assert (controller.steps(), controller.hides_steps()) == (set(), True)


def test_a_refused_requeue_has_slurms_reason(slurm, controller):
    slurm.describe(Requeue=0)
    assert controller.requeue() == "Requested operation is presently disabled for job 7"


def test_a_helper_starts_beside_the_program_in_a_job_that_has_shrunk(slurm, controller):
    slurm.configure(helpers={"paropt-cleanup": "echo done"})
    command, pipe = ["srun", "sh", "-c", "echo; exec cat"], subprocess.PIPE
    with subprocess.Popen(command, env=controller.environ, stdin=pipe, stdout=pipe) as program:
        assert program.stdout.readline()
        controller.environ["SLURM_JOB_NUM_NODES"] = "4"
        assert controller.on_each_node(["n1", "n2", "n4"], "true").stdout == "done\n"
