"""PeriodicSync in transformers, accelerate and Lightning; their imports allow two launches only."""

import importlib.util
import os
import sys
from pathlib import Path

import pytest
from suite_grids import mostly_slow

RANKS = Path(__file__).with_name("frameworks")
LIBRARIES = ("transformers", "peft", "accelerate", "lightning")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.skipif(not all(map(importlib.util.find_spec, LIBRARIES)), reason=f"needs {LIBRARIES}")
@pytest.mark.frameworks
def test_frameworks_send_little_under_mpi_and_resume_to_the_bit_under_torchrun(
    start, tmp_path, monkeypatch
):
    monkeypatch.setenv("PYTHONPATH", str(RANKS), prepend=os.pathsep)
    monkeypatch.setenv("PAROPT_LINK", "10Gbit,0.01ms")  # makes each rank a node
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    script = (RANKS / "checks.py").read_text()
    done = start(script, ranks=2, arguments=["train", tmp_path], timeout=280)
    assert done.returncode == 0, done.stderr

    monkeypatch.setenv("MPI4PY_LIBMPI", str(tmp_path / "missing.so"))
    options = "--standalone --local-addr 127.0.0.1 --nproc-per-node 2 --no-python"
    torchrun = [sys.executable, "-m", "torch.distributed.run", *options.split()]
    done = start(script, launcher=torchrun, arguments=["resume", tmp_path], timeout=280)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.timeout(400)
def test_frameworks_exchange_or_say_why_not_and_keep_their_checkpoints(start, tmp_path):
    variables = {"PYTHONPATH": str(RANKS), "PAROPT_LINK": "10Gbit", "HF_HUB_OFFLINE": "1"}
    script = (RANKS / "guards.py").read_text()
    done = start(script, ranks=2, environment=variables, arguments=[tmp_path], timeout=380)
    assert done.returncode == 0, done.stderr


@pytest.mark.medium
@pytest.mark.frameworks
@pytest.mark.parametrize("check", mostly_slow(["compress", "compress_below_2_bits"], but=[0]))
def test_frameworks_send_few_bits_and_resume_to_the_bit(start, tmp_path, check):
    variables = {"PYTHONPATH": str(RANKS), "PAROPT_LINK": "10Gbit", "HF_HUB_OFFLINE": "1"}
    script, given = (RANKS / "checks.py").read_text(), [check, tmp_path]
    done = start(script, ranks=2, environment=variables, arguments=given, timeout=280)
    assert done.returncode == 0, done.stderr
