"""The methods of examples/my_methods train."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLES = Path(__file__).parents[2] / "examples"
WAYS = {
    "compressor and optimizer": [],
    "exchange": [
        "compress.method=none",
        "exchange.name=median",
        "train.optimizer=sgd",
        "train.lr=0.05",
    ],
    "strategy": ["compress.method=none", "strategy.name=partial-averaging"],
}


@pytest.fixture
def folder(tmp_path):
    shutil.copytree(EXAMPLES / "my_methods", tmp_path / "my_methods")
    shutil.copy(EXAMPLES / "my_methods.toml", tmp_path / "run.toml")
    return tmp_path


@pytest.mark.medium
@pytest.mark.parametrize("way", WAYS)
def test_custom_methods_train(folder, way):
    launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", "2", sys.executable]
    command = [*launcher, "-m", "mpi4py", "-m", "paropt_hpc", "train", "run.toml"]
    settings = ["run.dir=run", "train.epochs=5", "model.hidden=[64]", *WAYS[way]]
    options = [f"--set={setting}" for setting in settings]
    done = subprocess.run(
        [*command, *options], cwd=folder, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    summary = json.loads((folder / "run" / "summary.json").read_text(encoding="utf-8"))
    assert summary["test_accuracy"] > 0.85
    assert not summary["sent_whole"]
