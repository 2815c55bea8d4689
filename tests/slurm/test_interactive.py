"""Jobs and steps that start from a shell of srun, whose variables they inherit."""

import re
import shlex
import sys

import pytest
from batch_job import Job
from code_blocks import ROOT
from deadlines import TEST_DEADLINE

TRAINING = """
import os, torch
torch.distributed.init_process_group(os.environ["BACKEND"])
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
torch.nn.init.zeros_(model.module.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
for _ in range(20):
    optimizer.zero_grad()
    (model(torch.ones(1)) - int(os.environ["RANK"])).square().sum().backward()
    optimizer.step()
print(f"rank {os.environ['RANK']} has learned {model.module.weight.item():.2f}\\n", end="")
torch.distributed.destroy_process_group()
"""
PLACE = """
import os
from paropt_hpc._util import launcher_env as at
readers = at.rank, lambda environ: at.least_size(environ)[0], at.local_rank, at.is_srun
print(" ".join(["place", *(str(value(os.environ)) for value in readers)]) + "\\n", end="")
"""
SHELLS = [
    "--mpi=pmi2",
    "--mpi=pmix --ntasks=4",
    "--mpi=cray_shasta --ntasks-per-node=2",
    "--mpi=none --nodes=2",
]


class JobOfShell(Job):
    """A job that task 0 of a step has submitted."""

    def __init__(self, slurm, folder, shell, *arguments, **environ):
        # It is held until the shell has ended, and then gets all nodes.
        sbatch = shlex.join(["sbatch", "--parsable", "--hold", *map(str, arguments)])
        done = slurm.run(
            "srun", *shell.split(), "bash", "-c", f"((SLURM_PROCID)) || {sbatch}", **environ
        )
        assert done.returncode == 0, done.stderr
        self.slurm, self.folder, self.number = slurm, folder, done.stdout.strip()
        slurm.repair()
        slurm.run("scontrol", "release", self.number)


@pytest.mark.parametrize("shell", SHELLS)
def test_the_mpi4py_template_trains_on_all_ranks(slurm, folder, shell):
    files = ROOT / "slurm/mpi4py.sbatch", ROOT / "examples/mpi4py_training.py"
    job = JobOfShell(slurm, folder, shell, *files, "--steps=100", "--checkpoint=saved")
    assert job.end() == ("COMPLETED", 0), job.log()
    assert len([*folder.glob("saved/step-00000100/rank-*.npz")]) == 3
    (accuracy,) = re.findall(r"([\d.]+)% of unseen", job.log())
    assert float(accuracy) > 80


@pytest.mark.timeout(TEST_DEADLINE)
@pytest.mark.parametrize(("shell", "backend"), [(SHELLS[0], "paropt"), (SHELLS[1], "gloo")])
def test_the_pytorch_template_trains_on_all_ranks(slurm, folder, shell, backend):
    (folder / "train.py").write_text(TRAINING)
    files = ROOT / "slurm/pytorch.sbatch", "train.py"
    job = JobOfShell(slurm, folder, shell, *files, BACKEND=backend, GLOO_SOCKET_IFNAME="lo")
    assert job.end() == ("COMPLETED", 0), job.log()
    learned = re.findall(r"rank (\d) has learned (.*)", job.log())
    assert sorted(learned) == [(rank, "1.00") for rank in "012"]  # the mean of the ranks


@pytest.mark.parametrize("shell", ["--mpi=pmi2", "--mpi=none --nodes=2"])
def test_every_process_of_such_a_job_knows_its_place(slurm, folder, shell):
    (folder / "place.py").write_text(PLACE)
    place = f"{sys.executable} place.py"
    launchers = "", "srun --mpi=none", "srun --mpi=pmix", "srun --mpi=cray_shasta"
    lines = [f"{launcher} {place} | sort" for launcher in launchers]
    (folder / "job.sh").write_text("\n".join(["#!/bin/bash", *lines, ""]))
    job = JobOfShell(slurm, folder, shell, "--nodes=2", "--ntasks=2", "job.sh")
    assert job.end() == ("COMPLETED", 0), job.log()
    tasks = ["0 2 0 True", "1 2 0 True"]
    assert re.findall("place (.*)", job.log()) == ["0 1 0 False", *3 * tasks]


def test_the_inner_of_srun_and_mpiexec_counts(slurm, folder, mpi):
    """With MPICH the variables are the same both ways; only the processes tell them apart."""
    if mpi != "pmi2":
        pytest.skip("expected: Open MPI's mpiexec does not start inside itself")
    (folder / "place.py").write_text(PLACE)
    mpiexec = ["mpiexec", "-launcher", "fork", "-n", "1"]
    srun = ["srun", "--mpi=none", "--nodes=1", "--ntasks=2"]

    def places(*launchers):
        done = slurm.run(*launchers, sys.executable, "place.py")
        return sorted(re.findall("place (.*)", done.stdout))

    assert places(*mpiexec, *srun) == ["0 2 0 True", "1 2 1 True"]
    assert places(*srun, *mpiexec) == ["0 1 0 False", "0 1 0 False"]


def test_srun_before_paropt_run_is_still_refused(slurm, folder):
    job = Job.of(slurm, folder, "--nodes=2", "srun --mpi=none paropt run -- touch ran")
    assert job.end() == ("FAILED", 0)
    assert "remove the launcher before it" in job.log()
    assert not (folder / "ran").exists()
