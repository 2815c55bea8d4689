"""The mpi4py example as a job of the unedited template."""

import re

import numpy as np
import pytest
from batch_job import Job
from cluster import _until
from code_blocks import ROOT

STEPS, FAST = 600, "10Gbit,1ms"
# On these emulated links a step sleeps for 170 ms or more, so no machine finishes in two limits.
SLOW = {"topk": "10Gbit,45ms", "gossip": "10Gbit,170ms"}


def submit(slurm, folder, *arguments, time="10", link=FAST):
    folder = slurm.user_folder(folder)
    files = ROOT / "slurm/mpi4py.sbatch", ROOT / "examples/mpi4py_training.py"
    command = f"--chdir={folder}", f"--time={time}", *files, *arguments, "--checkpoint=saved"
    threads = {"OMP_NUM_THREADS": "", "OPENBLAS_NUM_THREADS": ""}  # the job would keep make's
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
    slurm.kill_node("n2", when=lambda: any(shrunk.folder.glob("saved/.step-00000[2-5]??.tmp")))
    assert shrunk.end() == ("COMPLETED", 0), shrunk.log()
    assert re.search(r"resuming on 2 node.*resumed from saved", shrunk.log(), re.DOTALL)
    assert abs(accuracy(shrunk) - accuracy(whole)) <= 1
