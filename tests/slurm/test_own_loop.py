"""Loops of mpi4py as jobs of the unedited template."""

import re
import subprocess
import sys

import numpy as np
import pytest
from batch_job import Job
from cluster import _until
from code_blocks import ROOT

STEPS, FAST = 600, "10Gbit,1ms"
# On these emulated links a step sleeps for 170 ms or more, so no machine finishes in two limits.
SLOW = {"topk": "10Gbit,45ms", "gossip": "10Gbit,170ms"}
OWN_STATE = """
import sys, time
import numpy as np
from mpi4py import MPI
from paropt_hpc import Averager, Checkpointer

comm = MPI.COMM_WORLD
rng = np.random.default_rng(comm.rank)
x = np.random.default_rng(99).normal(size=(1000, 5))[comm.rank :: comm.size]
start = np.zeros(5), rng, rng.permutation(1000 // comm.size), []
checkpointer = Checkpointer("saved", average := Averager(comm), minutes=0.01)
w, rng, order, losses = checkpointer.restore(start, {2: "reset", 3: "first"})
for step in range(checkpointer.steps, 200):
    rows = rng.choice(order, 8)
    error = x[rows] @ (w - np.arange(5))
    w -= 0.1 * average(error @ x[rows] / 8)
    losses.append(float(error @ error))
    checkpointer.step((w, rng, order, losses))
    time.sleep(0.05)
checkpointer.save()
checkpointer.close()
batches = comm.gather(tuple(rows))
if comm.rank == 0:
    print(f"{len(set(batches))} different batches on {comm.size} ranks, from {len(order)} samples")
"""
FIELD = """
import time
import numpy as np
from mpi4py import MPI
from paropt_hpc import Checkpointer

comm = MPI.COMM_WORLD
checkpointer = Checkpointer("saved", minutes=0.01)
u = checkpointer.restore(np.array_split(np.arange(60.0), comm.size)[comm.rank])
for step in range(checkpointer.steps, 10_000):
    checkpointer.step(u := 0.99 * u)
    time.sleep(0.05)
"""
READER = """
from paropt_hpc import Checkpointer
w, _, _, losses = Checkpointer("saved").restore(None, {2: "reset", 3: "first"})
print(abs(w).round(2).tolist(), len(losses))
"""


def submit(slurm, folder, *arguments, time="10", link=FAST):
    folder = slurm.user_folder(folder)
    files = ROOT / "slurm/mpi4py.sbatch", ROOT / "examples/mpi4py_training.py"
    command = f"--chdir={folder}", f"--time={time}", *files, *arguments, "--checkpoint=saved"
    threads = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}  # the template replaces them
    return Job(slurm, folder, *command, f"--steps={STEPS}", PAROPT_LINK=link, **threads)


def accuracy(job):
    return float(re.search(r"([\d.]+)% of unseen", job.log())[1])


def weights(job):
    with np.load(job.folder / f"saved/step-{STEPS:08d}/rank-00000.npz") as file:
        return [file[f"state[0][{layer}]"].tobytes() for layer in range(2)]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("method", SLOW)
def test_the_example_outlasts_time_limits_and_a_node(slurm, folder, method, request):
    request.addfinalizer(slurm.repair)
    request.addfinalizer(slurm.cancel_all)
    whole = submit(slurm, folder / "whole", method)
    assert whole.end() == ("COMPLETED", 0), whole.log()
    assert "OMP_NUM_THREADS=2" in whole.log()

    stopped = submit(slurm, folder / "stopped", method, time="1", link=SLOW[method])
    _until(lambda: stopped.log().count("stopped at step") >= 2, "two stops", 400, stopped.log)
    slurm.wait(stopped.number, "PENDING")
    slurm.run("scontrol", "update", f"JobId={stopped.number}", "TimeLimit=20", as_root=True)
    _until(lambda: "of unseen" in stopped.log(), "the result", 400, stopped.log)
    assert stopped.end()[0] == "COMPLETED", stopped.log()
    assert stopped.log().count("resumed from saved") >= 2, stopped.log()
    assert weights(stopped) == weights(whole)

    shrunk = submit(slurm, folder / "shrunk", method, "--minutes=0")
    slurm.kill_node("n2", when=lambda: any(shrunk.folder.glob("saved/.step-00000[2-5]??-*.tmp")))
    assert shrunk.end() == ("COMPLETED", 0), shrunk.log()
    assert re.search(r"resuming on 2 node.*resumed from saved", shrunk.log(), re.DOTALL)
    assert abs(accuracy(shrunk) - accuracy(whole)) <= 1


def test_ranks_keep_their_own_batches_after_a_lost_node(slurm, folder, request):
    request.addfinalizer(slurm.repair)
    request.addfinalizer(slurm.cancel_all)
    (folder / "own.py").write_text(OWN_STATE)
    job = Job(slurm, folder, ROOT / "slurm/mpi4py.sbatch", "own.py")
    slurm.kill_node("n2", when=lambda: any(folder.glob("saved/step-*")))
    assert job.end() == ("COMPLETED", 0), job.log()
    assert re.search(r"resuming on 2 node.*resumed from saved", job.log(), re.DOTALL)
    assert len(list(folder.glob("saved/kept-step-*"))) == 1
    counts = re.search(r"(\d+) different batches on (\d+) ranks, from (\d+)", job.log()).groups()
    batches, ranks, samples = map(int, counts)
    assert (batches, samples) == (ranks, 1000 // ranks)
    read = subprocess.check_output([sys.executable, "-c", READER], text=True, timeout=60)
    assert read == "[0.0, 1.0, 2.0, 3.0, 4.0] 200\n"


def test_a_field_keeps_its_number_of_nodes_after_one_is_lost(slurm, folder, request):
    request.addfinalizer(slurm.repair)
    request.addfinalizer(slurm.cancel_all)
    (folder / "field.py").write_text(FIELD)
    job = Job(slurm, folder, ROOT / "slurm/mpi4py.sbatch", "field.py")
    slurm.kill_node("n2", when=lambda: any(folder.glob("saved/step-*")))
    _until(lambda: "requeueing the job" in job.log(), "the requeue", 400, job.log)

    def lacks_nodes():
        shown = slurm.run("squeue", "--noheader", f"--jobs={job.number}", "--format=%T %r").stdout
        return re.match("PENDING (Resources|ReqNodeNotAvail|Nodes required)", shown)

    _until(lacks_nodes, "a wait for the third node", 200, job.log)
    assert "the checkpoint fits only 3 node(s), and the job has 2" in job.log()
    assert not re.search("resuming on|resumed from", job.log())
    slurm.start_node("n2")
    _until(lambda: "resumed from saved" in job.log(), "the resume", 200, job.log)
    assert re.findall(r"runs on (n\S+);", job.log())[-1] == "n[1-3]"
