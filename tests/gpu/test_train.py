"""`paropt train` with train.device=gpu, against the same file on the CPU."""

import json
import os
import subprocess
import sys

import pytest
from sharing import MPIEXEC

DEVICE = "gpu" if os.environ["GPU_TEST_DEVICE"] == "cuda" else "cpu"
START = "[model]\nhidden = [256, 128]\n[train]\nepochs = 2\nbatch = 64\n"
RUNS = {
    "dense": "lr = 0.05\n",
    "topk": 'lr = 0.05\n[compress]\nmethod = "scaled-topk"\n',
    "gossip": 'lr = 0.05\n[strategy]\nname = "gossip"\nbits = 4\noverlap = true\n',
    "adamw": 'lr = 0.003\noptimizer = "adamw"\n[exchange]\nname = "few-bits"\n',
    "server": 'lr = 0.05\n[strategy]\nname = "parameter-server"\nstaleness_policy = "speculate"\n',
}


def train(file, device, name, *options):
    command = [MPIEXEC, "-n", "2", sys.executable, "-m", "paropt_hpc", "train", file, *options]
    command += ["--set", f"train.device={device}", "--set", f"run.dir={name}"]
    environment = os.environ | {"PAROPT_LINK": "10Gbit"}
    subprocess.run(command, cwd=file.parent, env=environment, timeout=100, check=True)
    return json.loads((file.parent / name / "summary.json").read_text())


def assert_alike(run, control):
    assert run["final_loss"] == pytest.approx(control["final_loss"], rel=0.05)
    assert run["test_accuracy"] > 0.6


@pytest.mark.parametrize("name", RUNS)
def test_each_strategy_learns_as_on_the_cpu(tmp_path, name):
    (file := tmp_path / "run.toml").write_text(START + RUNS[name])
    assert_alike(train(file, DEVICE, "run"), train(file, "cpu", "control"))
    if name == "dense":  # both go on without the GPU
        more = "--resume", "--set", "train.epochs=3"
        assert_alike(train(file, "cpu", "run", *more), train(file, "cpu", "control", *more))
