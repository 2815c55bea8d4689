"""Jobs on a range of nodes, which go on when one fails."""

import json
import sys

import pytest
from cluster import _until
from deadlines import DEADLINE, TEST_DEADLINE

pytestmark = pytest.mark.timeout(TEST_DEADLINE)

# Prints its size, and works until the test tells it how to end.
PROGRAM = """
trap 'exit 75' TERM
echo "rank $SLURM_PROCID of $SLURM_STEP_NUM_TASKS in start ${SLURM_RESTART_COUNT:-0}"
until [ -s status ]; do sleep 0.5; done
exit "$(cat status)"
"""
PROGRAMS = """
[objective]
command = "bash FOLDER/simulate.sh {x}"
cores = 1
[space]
x = { low = 0.0, high = 1.0 }
[algorithm]
name = "random"
[budget]
evaluations = 60
"""


class Job:
    def __init__(self, slurm, folder, *arguments):
        self.slurm, self.folder = slurm, folder
        (folder / "run.sh").write_text(PROGRAM)
        program = () if "run.toml" in arguments else ("--mpi=none", "--", "bash", "run.sh")
        command = sys.executable, "-m", "paropt_hpc", "submit", "--ntasks-per-node=2"
        done = slurm.run(*command, "--nodes=2-4", *arguments, *program)
        assert done.returncode == 0, done.stderr
        self.number = done.stdout.split()[1].rstrip(":")

    def log(self):
        return "".join(log.read_text() for log in self.folder.glob("runs/run/*.out"))

    def shows(self, text):
        _until(lambda: text in self.log(), repr(text), DEADLINE, self._explain)

    def _explain(self):
        return f"{self.log()}\n{self.slurm.job(self.number)}"

    def end(self, status=0):
        (self.folder / "status").write_text(str(status))
        ended = self.slurm.wait(self.number, "COMPLETED", "FAILED", "CANCELLED", seconds=DEADLINE)
        return ended["JobState"], int(ended["Restarts"])


@pytest.fixture(autouse=True)
def idle_nodes(slurm):
    slurm.repair()
    yield
    slurm.cancel_all()
    slurm.repair()


def test_a_job_shrinks_to_its_minimum_and_comes_back_larger(slurm, folder):
    job = Job(slurm, folder)
    job.shows("rank 5 of 6 in start 0")
    slurm.kill_node("n2", hangs=True)
    job.shows("rank 3 of 4 in start 0")
    assert "a node of n[1-3] has failed; resuming on 2 node(s), n[1,3]" in job.log()
    slurm.kill_node("n3")
    job.shows("fewer than 2 are left")
    slurm.start_node("n2")
    slurm.start_node("n3")
    job.shows("rank 5 of 6 in start 1")
    assert job.end() == ("COMPLETED", 1)


def test_another_node_takes_over_the_batch_script(slurm, folder):
    job = Job(slurm, folder)
    job.shows("rank 5 of 6 in start 0")
    slurm.kill_node("n1")
    job.shows("rank 3 of 4 in start 0")
    assert job.end(3) == ("FAILED", 1)
    assert "in start 1" not in job.log()


def test_the_node_that_took_over_stops_before_the_time_limit(slurm, folder):
    job = Job(slurm, folder, "--time=10m", "--signal-before=510")
    job.shows("rank 5 of 6 in start 0")
    slurm.kill_node("n1")
    job.shows("rank 3 of 4 in start 0")
    job.shows("rank 3 of 4 in start 1")
    assert job.end() == ("COMPLETED", 1)


def test_a_signal_requeues_but_an_error_is_not_retried(slurm, folder):
    job = Job(slurm, folder)
    job.shows("rank 5 of 6 in start 0")
    slurm.run("scancel", "--batch", "--signal=USR1", job.number)
    job.shows("rank 5 of 6 in start 1")
    assert job.end(137) == ("FAILED", 1)
    assert job.log().count("rank 5 of") == 2


@pytest.mark.parametrize(("node", "ranks"), [("n2", 1), ("n1", 3)])
def test_job_steps_on_a_lost_node_are_no_failed_evaluations(node, ranks, slurm, folder):
    calls = folder / "calls"
    # Only an evaluation of a second is saved at once.
    (folder / "simulate.sh").write_text(f"sleep 1; ((SLURM_PROCID)) || echo $1 | tee -a {calls}")
    shares = f"ranks = {ranks}" + '\nlauncher = "srun"' * (ranks > 1)
    (folder / "run.toml").write_text(
        PROGRAMS.replace("FOLDER", str(folder)).replace("cores = 1", shares)
    )
    job = Job(slurm, folder, "run.toml")
    _until(calls.exists, "an evaluation", DEADLINE, job.log)
    slurm.kill_node(node)
    assert job.end() == ("COMPLETED", node == "n1"), job.log()
    summary = json.loads((folder / "runs/run/summary.json").read_text())
    assert (summary["evaluations"], summary["failures"]) == (60, {})
    assert len(calls.read_text().split()) <= 62  # two may have ended just as their node did


def test_a_range_reserves_the_resources_of_each_node_and_can_be_cancelled(slurm, folder):
    options = "--cpus-per-task=2", "--gpus-per-node=2", "--mem=1G", "--array=3", "--setup=true"
    job = Job(slurm, folder, *options, "--sbatch=--comment=mine")
    job.shows("rank 5 of 6 in start 0")
    described = slurm.job(job.number)
    assert (described["NumCPUs"], described["Comment"]) == ("12", "mine")
    slurm.kill_node("n1")
    job.shows("rank 3 of 4 in start 0")
    slurm.run("scancel", job.number)
    assert slurm.wait(job.number, "CANCELLED", "PENDING")["JobState"] == "CANCELLED"


def test_ranks_that_are_too_slow_to_save_are_requeued_in_time(slurm, folder):
    job = Job(slurm, folder, "--time=1m", "--setup=sed -i 's/exit 75/:/' run.sh")
    job.shows("rank 5 of 6 in start 0")
    slurm.run("scancel", "--batch", "--signal=USR1", job.number)
    assert slurm.wait(job.number, "PENDING", "TIMEOUT", seconds=DEADLINE)["JobState"] == "PENDING"


def test_the_output_of_a_step_that_has_lost_its_node_is_no_result(slurm, folder):
    program = f"echo -1; touch {folder}/$SLURMD_NODENAME; sleep 5; echo $1"
    (folder / "simulate.sh").write_text(program)
    (folder / "run.toml").write_text(PROGRAMS.replace("= 60", "= 6").replace("FOLDER", str(folder)))
    job = Job(slurm, folder, "run.toml")
    _until((folder / "n2").exists, "an evaluation", DEADLINE, job.log)
    slurm.kill_node("n2", hangs=True)
    assert job.end() == ("COMPLETED", 0), job.log()
    summary = json.loads((folder / "runs/run/summary.json").read_text())
    assert (summary["evaluations"], summary["failures"]) == (6, {})
    assert summary["best_f"] >= 0
