"""The lock that a release has written is understood; see make_lock_fixtures.py."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import folder_lock

RELEASES = Path(__file__).parents[1] / "fixture" / "releases"
HOLD = (
    "import fcntl; fcntl.lockf(f := open('.lock', 'r+'), fcntl.LOCK_EX); print(flush=True); input()"
)


@pytest.fixture(params=["ee2937e", "c2667dd", "1de9680"])
def folder(request, tmp_path):
    shutil.copyfile(RELEASES / request.param / "lock.txt", tmp_path / ".lock")
    return tmp_path


@pytest.fixture
def held(folder, monkeypatch):
    """Let another process hold the lock, as the release's job would."""
    monkeypatch.setattr(folder_lock, "_SAME_JOB_S", -1.0)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-S", "-c", HOLD], cwd=folder, **pipes) as holder:
        holder.stdout.readline()
        yield folder
        holder.communicate(b"\n")


def test_the_lock_of_a_job_that_has_ended_is_taken_over(folder, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "8")
    folder_lock.FolderLock(folder).close()
    assert (folder / ".lock").read_text().startswith("Slurm job 8 ")


@pytest.mark.parametrize(
    ("job", "restarts", "nodes", "remedy"),
    [
        ("8", "0", "n[1-2]", "wait until it ends"),
        ("7", "1", "n[1-2]", "that is this job"),
    ],
)
def test_the_holder_and_its_start_are_named(held, monkeypatch, job, restarts, nodes, remedy):
    monkeypatch.setenv("SLURM_JOB_ID", job)
    monkeypatch.setenv("SLURM_RESTART_COUNT", restarts)
    monkeypatch.setenv("SLURM_JOB_NODELIST", nodes)
    with pytest.raises(ConfigError, match=rf"Slurm job 7 on host n2\.site; .*{remedy}"):
        folder_lock.FolderLock(held)


@pytest.mark.parametrize(("restarts", "nodes"), [("2", "n[1-2]"), ("1", "n[3-4]")])
def test_the_lock_of_an_earlier_start_is_taken_over(held, monkeypatch, restarts, nodes):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_RESTART_COUNT", restarts)
    monkeypatch.setenv("SLURM_JOB_NODELIST", nodes)
    folder_lock.FolderLock(held).close()
    assert "n2.site" not in (held / ".lock").read_text()
