import signal
import sys
from pathlib import Path

import pytest

from paropt_hpc.runs import resuming


@pytest.fixture(autouse=True)
def outside_a_batch_job(monkeypatch):
    monkeypatch.delenv("PAROPT_REQUEUES", raising=False)


@pytest.mark.parametrize("program", ["/bin/paropt", "/lib/paropt_hpc/__main__.py"])
@pytest.mark.parametrize(
    ("launch", "prefix"),
    [((1, ""), ""), ((2, "PMI_SIZE"), "mpiexec -n 2 "), ((6, "SLURM_NTASKS"), "srun -n 6 ")],
)
def test_the_command_that_resumes_a_run(monkeypatch, program, launch, prefix):
    monkeypatch.setattr(sys, "argv", [program, "train", "--resume", "my run.toml"])
    monkeypatch.setattr(resuming, "least_size", lambda _: launch)
    assert resuming.how_to_resume() == f"to resume: {prefix}paropt train 'my run.toml' --resume"


def test_a_stop_names_its_signal_and_what_comes_next(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py"])
    error = resuming.stopped(signal.SIGINT, "at step 7", None)
    assert str(error) == "stopped by Ctrl-C at step 7; there is no checkpoint"
    assert error.signal == signal.SIGINT
    assert resuming.how_to_resume().endswith("the same program with run.resume = true")
    monkeypatch.setenv("PAROPT_REQUEUES", "3")
    error = resuming.stopped(signal.SIGTERM, "at step 9", Path("out"))
    assert str(error) == "stopped by SIGTERM at step 9; saved in out; the job starts itself again"
