"""`make bench-gpu` and gpu.sbatch run `paropt selftest` and `paropt bench` whole, but small."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
MPIEXEC = os.environ.get("PAROPT_MPIEXEC", "mpiexec")
PAROPT = f"""#!{sys.executable}
import os, sys
if sys.argv[1:3] == ["run", "--"]:
    os.execvp("{MPIEXEC}", ["{MPIEXEC}", "-n", "2", *sys.argv[3:]])
if "WITHOUT_CUPY" in os.environ:
    sys.modules["cupy"] = None
sys.modules["torch"] = None  # its CUDA build cannot run here
from paropt_hpc.cli import main
from paropt_hpc.cluster import selftest
from paropt_hpc.bench import run
selftest.SIZES, run.LENGTHS, run.SWEEP, run._MAX_REPEATS = (0, 7), (2000,), (2, 16), 1
run._ON_ONE_NODE = (2,)
main()
"""
METHODS = {"dense mean", "gossip", "4-bit gossip", "exact gossip"}
COMPRESSED = {"4-bit mean", "1-bit mean", "Top-k mean", "2-bit Top-k"}

pytestmark = [pytest.mark.usefixtures("runtime"), pytest.mark.cupy]


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a command with our `paropt` on PATH, and returns its output."""
    for name, text in ("paropt", PAROPT), ("python", f'#!/bin/sh\nexec {sys.executable} "$@"\n'):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)

    def call(*command, **variables):
        variables |= {"PATH": f"{tmp_path}:{os.environ['PATH']}", "COLUMNS": "200", "MAKEFLAGS": ""}
        done = subprocess.run(
            command,
            cwd=tmp_path,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            timeout=800,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    return call


def make(folder):
    return "make", "-C", ROOT, "-o", "build", "bench-gpu", f"BIN={folder}", "INSTALL=echo"


def candidates(folder):
    """Return those of each case on the GPUs."""
    (path,) = folder.glob("**/bench.json")
    found = {}
    for row in json.loads(path.read_text())["rows"]:
        found.setdefault(row["case"].rpartition(", ")[0], set()).add(row["candidate"])
    assert "GPU Averager: dense mean, bytes" in path.with_name("bench.md").read_text()
    return {name.removeprefix("GPU "): own for name, own in found.items() if "GPU" in name}


@pytest.mark.slow
def test_make_checks_and_times_all_methods_beside_nccl(run, tmp_path):
    options = f"ARGS=--dir {tmp_path}/results", "KERNEL_ARGS=--small"
    printed = run(*make(tmp_path), f"MPIEXEC={MPIEXEC}", *options, EMULATED_GPUS="2")
    found, routes = candidates(tmp_path), {"PAROPT_NCCL=0", "PAROPT_NCCL=1", "ncclAllReduce"}
    for method in METHODS | COMPRESSED:
        assert f"Averager on GPUs: {method}" in printed
        own = {"PAROPT_NCCL=allreduce"} if method == "dense mean" else set()
        assert found[f"Averager: {method}"] == routes | own
    assert found["method: topk"] == {"PAROPT_NCCL=0", "PAROPT_NCCL=allreduce", "ncclAllReduce"}
    assert found["Top-k"] == {"select", "CuPy argpartition"}
    assert printed.index("nvidia-nccl-cu13") < printed.index("Averager on GPUs, ms")
    assert "Top-k with error feedback 0.01" in printed


def test_make_installs_the_wheels_for_the_driver(run, tmp_path):
    printed = run(*make(tmp_path), "--dry-run", "DRIVER_CUDA=12")
    assert all(name in printed for name in ("cupy-cuda12x", "nccl-cu12", "nvcomp-cu12"))
    assert not any(name in printed for name in ("cuda13", "cu13", "torch"))


@pytest.mark.slow
def test_the_batch_script_does_the_same_and_notes_a_missing_cupy(run, tmp_path):
    printed = run("bash", ROOT / "slurm/gpu.sbatch", WITHOUT_CUPY="1")
    assert "named methods on GPUs and CuPy's selection are skipped" in printed
    found = candidates(tmp_path)
    timed = {name: own for name, own in found.items() if name.startswith("Averager")}
    assert set(timed) == {f"Averager: {method}" for method in METHODS | COMPRESSED}
    assert all({"PAROPT_NCCL=0", "ncclAllReduce"} <= own for own in timed.values())
