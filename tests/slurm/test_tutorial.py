"""The steps of the tutorial that need a cluster, as they are printed."""

import pytest
from cluster import as_user
from code_blocks import ROOT
from tutorials import follow


@pytest.mark.timeout(400)
def test_the_job_of_the_tutorial_is_stopped_and_resumes(slurm, folder):
    page = ROOT / "docs/tutorials/ddp-to-slurm.md"
    done = follow(page, folder, slurm.environ, on_slurm=True, **as_user(slurm.user))
    assert any(command.text.startswith("sbatch ") for command in done)
    job = slurm.run("squeue", "--all", "--states=all", "--name=digits", "-h", "-o", "%i").stdout
    assert slurm.wait(job.strip(), "COMPLETED")["Restarts"] == "1"


@pytest.mark.timeout(400)
def test_the_own_loop_becomes_a_job(slurm, folder):
    page = ROOT / "docs/tutorials/own-sgd.md"
    assert follow(page, folder, slurm.environ, on_slurm=True, **as_user(slurm.user))
