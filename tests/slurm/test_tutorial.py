"""The steps of the README and the tutorials that need a cluster, as they are printed."""

import re

import pytest
from batch_job import Job
from cluster import as_user
from code_blocks import ROOT
from deadlines import TEST_DEADLINE
from tutorials import follow

from paropt_hpc.comm import mpich_wheel


@pytest.mark.timeout(TEST_DEADLINE)
def test_the_job_of_the_tutorial_is_stopped_and_resumes(slurm, folder):
    page = ROOT / "docs/tutorials/ddp-to-slurm.md"
    done = follow(page, folder, slurm.environ, on_slurm=True, **as_user(slurm.user))
    assert any(command.text.startswith("sbatch ") for command in done)
    job = slurm.run("squeue", "--all", "--states=all", "--name=digits", "-h", "-o", "%i").stdout
    assert slurm.wait(job.strip(), "COMPLETED")["Restarts"] == "1"


@pytest.mark.timeout(TEST_DEADLINE)
def test_the_own_loop_becomes_a_job(slurm, folder):
    page = ROOT / "docs/tutorials/own-sgd.md"
    assert follow(page, folder, slurm.environ, on_slurm=True, **as_user(slurm.user))


def test_the_readme_submits_its_example(slurm, folder):
    readme = (ROOT / "README.md").read_text("utf-8")
    once, line, bench = re.findall(r"^\$ sbatch ([^#\n]*)", readme, re.MULTILINE)
    assert bench.split() == ["slurm/bench.sbatch"]  # test_run.py submits that
    for name in "slurm", "examples":
        (folder / name).symlink_to(ROOT / name)
    job = Job(slurm, folder, *line.split())
    assert job.end() == ("COMPLETED", 0), job.log()
    assert "of unseen digits read correctly" in job.log()
    assert list(folder.glob("saved/step-*"))
    job = Job(slurm, folder, *once.split())
    assert job.end() == ("COMPLETED", 0), job.log()
    assert "step 200: error 0.3" in job.log()


def test_the_readme_launches_its_example(slurm, folder, mpi):
    readme = (ROOT / "README.md").read_text("utf-8")
    (command,) = re.findall(r"^\$ (srun .*)", readme, re.MULTILINE)
    (for_wheel,) = re.findall(r"^\$ (export MPIR_.*)", readme, re.MULTILINE)
    if mpich_wheel.is_used():
        command = f"{for_wheel}\n{command}"
    (folder / "examples").symlink_to(ROOT / "examples")
    done = slurm.run("sh", "-c", command.replace("=pmi2", f"={mpi}"))
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == re.findall(r"^step \d+: .*", readme, re.MULTILINE)
