"""The toolkit runs in a copy of the package without `train`, `torch` and `experiments`."""

import os
import subprocess
import sys
import time
from pathlib import Path

import fake_slurm

import paropt_hpc

DELETED = "train", "torch", "experiments"
PROGRAM = f"""
from importlib.util import find_spec
import numpy as np
from mpi4py import MPI
from paropt_hpc import Averager, Checkpointer, minimize
from paropt_hpc.accel import Intracomm
from paropt_hpc.comm import Communicator, ring_allreduce
from paropt_hpc.kernels import index_codec, topk

assert not any(find_spec("paropt_hpc." + name) for name in {DELETED})
comm, n, rice = MPI.COMM_WORLD, 100_000, index_codec.Codec.RICE
own = np.full(n, 1 + 2 * comm.rank, np.float32)

ring_allreduce(comm, mean := own.copy())
assert (mean == 2).all()

indices = topk.select(np.arange(100, dtype=np.float32), 2).indices
assert [*index_codec.decode(index_codec.encode(indices, 100, rice), 100, 2, rice)] == [98, 99]

assert isinstance(comm, Intracomm) and (comm.allreduce(own) == 4).all()

nodes = Communicator(comm, node_size=1)  # within a node, no method compresses
for method, share in (None, 1), ("quantized", 1 / 8), ("topk", 1 / 8):
    average = Averager(nodes, method=method)
    for _ in range(2):  # the first call sends more
        before = nodes.traffic.bytes_sent
        assert abs(average(own).mean() - 2) < 0.9, method
    assert abs((nodes.traffic.bytes_sent - before) / own.nbytes - share) < 0.01, method
average, w = Averager(nodes, method="gossip"), np.zeros_like(own)
for _ in range(20):
    w = average(w - average.gradients(w - own, at=w) / 2)
assert abs(w - 2).max() < 0.1
for expected in 0, own:  # a start, and a resume
    checkpointer = Checkpointer("saved", average)
    assert (checkpointer.restore(np.zeros_like(own)) == expected).all()
    checkpointer.step(own)
    checkpointer.save()
    checkpointer.close()

assert minimize(lambda x: x[0] ** 2, [(-1, 1)], evaluations=100, seed=1).fun < 0.01
"""
SEARCH = """
objective = { function = "builtins:sum", rows = true }
space.x = { low = 0.0, high = 1.0 }
budget.generations = 1
run.plots = false
"""
# The finder of an editable install would supply the deleted packages.
WITHOUT_CHECKOUT = """
import sys
sys.meta_path[:] = [one for one in sys.meta_path if "__editable__" not in one.__module__]
"""


def python(*words, ranks=1, status=0):
    launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", str(ranks)] * (ranks > 1)
    command = [*launcher, sys.executable, "-m", *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def use_only_the_toolkit(folder, monkeypatch):
    (package := folder / "paropt_hpc").mkdir(parents=True)
    for path in Path(paropt_hpc.__file__).parent.iterdir():
        if path.name not in DELETED:
            (package / path.name).symlink_to(path)
    (folder / "sitecustomize.py").write_text(WITHOUT_CHECKOUT)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)


def enter_a_job(folder, monkeypatch):
    now = int(time.time())
    fake_slurm.install(folder, monkeypatch).describe(
        NodeList="n1", StartTime=now, EndTime=now + 3600
    )
    for name, value in {"JOB_ID": "7", "JOB_NUM_NODES": "1", "JOB_NODELIST": "n1"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)


def test_the_library_and_its_commands_run(tmp_path, monkeypatch):
    use_only_the_toolkit(tmp_path / "copy", monkeypatch)
    monkeypatch.chdir(tmp_path)
    Path("program.py").write_text(PROGRAM)
    Path("search.toml").write_text(SEARCH)
    python("paropt_hpc.accel", "program.py", ranks=2)

    printed = python("paropt_hpc", "bench", "--seconds=1e-9", ranks=2)
    for text in "ring, us", "Top-k: select", "encode indices", "4-bit gossip", "were checked":
        assert text in printed

    assert "results in runs/search" in python("paropt_hpc", "optimize", "search.toml")
    assert "this needs paropt_hpc.train" in python("paropt_hpc", "train", "a.toml", status=2)

    enter_a_job(tmp_path, monkeypatch)
    python("paropt_hpc", "run", "--mpi=none", "--", "touch", "ran")
    assert Path("ran").exists()
