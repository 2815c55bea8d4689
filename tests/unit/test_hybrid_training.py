"""`paropt train` on two hosts of two ranks gives the same bits with two threads as with one.

It needs root and iproute2, and reads the variable ``MNIST`` as test_suspended_training.py does.
"""

import importlib
import json
import os
import runpy
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

from paropt_hpc.runs import read_summary

SUSPENDED = runpy.run_path(str(Path(__file__).with_name("test_suspended_training.py")))
NAMESPACES = SUSPENDED["NAMESPACES"]
METHODS = {
    "allreduce": ["compress.method=topk", "compress.density=0.05", "exchange.hierarchical=true"],
    "gossip": ["strategy.topology=mesh", "strategy.hierarchical=true"],
}
# The command, which also notes the bytes that each thread has summed and copied.
PAROPT = """
import atexit, json, os, pathlib, runpy, sys
def note(folder=pathlib.Path(sys.argv[2]).parent):
    touched = sys.modules["paropt_hpc._mpi"].touched_by_thread()
    (folder / f"{os.getpid()}.touched").write_text(json.dumps(touched))
atexit.register(note)
runpy.run_module("paropt_hpc", run_name="__main__")
"""

pytestmark = pytest.mark.slow


def train(hosts, strategy, threads, folder):
    """Return the model, its accuracy, and the bytes of each thread of each rank."""
    folder.mkdir()
    (file := folder / "run.toml").write_text(SUSPENDED["settings"](strategy))
    changes = [*METHODS[strategy], f"run.dir={folder / 'run'}"]
    changes += ["model.hidden=[1024]"]  # a node never divides a sum of up to 256 KiB among threads
    changes += ["strategy.overlap=false"] * (strategy == "gossip")
    changes += [f"train.epochs={4 if 'MNIST' in os.environ else 25}"]
    command = [sys.executable, "-c", PAROPT, "train", str(file), *(f"--set={c}" for c in changes)]
    variables = {"OMP_NUM_THREADS": str(threads), "PAROPT_FORCE_THREADS": str(threads - 1)}
    mpiexec = shutil.which(os.environ.get("PAROPT_MPIEXEC", "mpiexec").split()[0])
    hosts.mpiexec(Path(mpiexec), 2, command, variables)
    with np.load(folder / "run" / "model.npz") as model:
        arrays = {name: model[name].tobytes() for name in model if model[name].dtype.kind == "f"}
    touched = [json.loads(one.read_text()) for one in folder.glob("*.touched")]
    return arrays, read_summary(folder / "run")["test_accuracy"], np.array(touched)


@pytest.mark.parametrize("strategy", METHODS)
def test_two_threads_learn_the_bits_of_one(monkeypatch, tmp_path, strategy):
    if not NAMESPACES["can_make_namespaces"]():
        pytest.skip("needs root, iproute2 and namespaces")
    monkeypatch.syspath_prepend(NAMESPACES["BENCHMARKS"])
    with importlib.import_module("harness.network_namespaces").SlowNetwork(2, 1e10) as hosts:
        expected, _, _ = train(hosts, strategy, 1, tmp_path / "one")
        found, accuracy, touched = train(hosts, strategy, 2, tmp_path / "two")
    print(f"\nACCURACY of {strategy}: {accuracy:.2%}; bytes of the threads: {touched.tolist()}")
    assert found
    assert found == expected
    assert accuracy > 0.85
    assert touched.shape == (4, 2)
    assert (touched[:, 1] > touched[:, 0] / 2).all()
