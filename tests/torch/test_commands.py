"""Every command that trains, with a PyTorch model and its data."""

import json
import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.medium

CODE = """
import torch
from torch import nn

def data():
    x = torch.randn(400, 6)
    return torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())

def build(features, width=8):
    return nn.Sequential(nn.Linear(features, width), nn.ReLU(), nn.Linear(width, 2))
"""
RUN = """
[model]
factory = "own:build"
options = { width = 8 }
[data]
factory = "own:data"
[train]
epochs = 2
batch = 40
"""
TUNE = """
[tune]
train = "run.toml"
trials = 3
pruner = "asha"
[space]
"train.lr" = { low = 0.01, high = 1.0, log = true }
"model.options.width" = { kind = "categorical", choices = [4, 16] }
"""
SWEEP = """
base = "run.toml"
target.value = 0.6
repeats = 2
[axes]
ranks = [2]
"""


@pytest.fixture
def paropt(tmp_path):
    """Run ``paropt`` in a folder with the files above."""
    for name, text in {
        "own.py": CODE,
        "run.toml": RUN,
        "tune.toml": TUNE,
        "sweep.toml": SWEEP,
    }.items():
        (tmp_path / name).write_text(text)

    def run(*arguments, ranks=1):
        launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", str(ranks)] * (ranks > 1)
        done = subprocess.run(
            [*launcher, sys.executable, "-m", "paropt_hpc", *arguments],
            capture_output=True, text=True, timeout=200, check=False, cwd=tmp_path,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


def test_train_and_resume(paropt, tmp_path):
    for epochs in (2, 4):
        paropt("train", "run.toml", "--resume", f"--set=train.epochs={epochs}", ranks=2)
        summary = json.loads((tmp_path / "runs/run/summary.json").read_text())
        assert (summary["epochs"], summary["parameters"]) == (epochs, 6 * 8 + 8 + 8 * 2 + 2)


def test_tune(paropt, tmp_path):
    paropt("tune", "tune.toml", ranks=3)
    summary = json.loads((tmp_path / "runs/tune/summary.json").read_text())
    assert summary["best_f"] < 0.5


@pytest.mark.slow
def test_experiment_and_submit(paropt, tmp_path):
    assert "report in" in paropt("experiment", "sweep.toml")
    assert len([*tmp_path.glob("runs/sweep/*/summary.json")]) == 2
    assert "not submitted" in paropt("submit", "run.toml", "--mpi", "pmix", "--dry-run")


@pytest.mark.slow
def test_advise(paropt):
    output = paropt("advise", "run.toml", "--network", "1Gbit", "--memory", "1GB")
    assert "a replica needs" in output
