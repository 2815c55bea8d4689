"""The signs that a job is requeued without getting further."""

import time
from pathlib import Path

import pytest

from paropt_hpc.cluster.supervisor.decisions import Ending
from paropt_hpc.cluster.supervisor.restart_state import why_no_progress


@pytest.mark.parametrize(
    ("written", "is_progress"),
    [("job.log", False), (".paropt-7-0.json", False), ("a/b.pyc", False), ("a/state", True)],
)
def test_only_a_file_of_the_program_is_a_sign_of_progress(
    tmp_path, monkeypatch, written, is_progress
):
    monkeypatch.chdir(tmp_path)
    Path("a").mkdir()
    Path("a/old").touch()
    time.sleep(0.02)
    begun = time.time()
    time.sleep(0.02)  # the clock of files ticks coarsely
    Path(written).touch()
    said = why_no_progress(Ending(75), begun, str(tmp_path / "job.log"))
    assert (f"has changed no file in {tmp_path}" in said) != is_progress
