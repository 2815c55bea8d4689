"""The cores of a rank, on an imitated node with two sockets of 64."""

import os
from types import SimpleNamespace

import numpy as np
import pytest

from paropt_hpc import _cores
from paropt_hpc.cli.threads import share_cores
from paropt_hpc.cluster import environment
from paropt_hpc.exchange import dense

VERSION_2 = "job/cpuset.cpus.effective"


def mpiexec(ranks):
    values = {"RANK": 0, "LOCAL_RANK": 0, "SIZE": ranks, "LOCAL_SIZE": ranks}
    return {f"OMPI_COMM_WORLD_{name}": str(value) for name, value in values.items()}


def srun(tasks, cpus=""):
    step = dict.fromkeys(["SLURM_STEP_NUM_TASKS", "SLURM_STEP_TASKS_PER_NODE"], str(tasks))
    return step | {"SLURM_PROCID": "0", "SLURM_NODEID": "0", "SLURM_CPUS_PER_TASK": str(cpus)}


def torchrun(workers):
    return {"TORCHELASTIC_RUN_ID": "none", "LOCAL_WORLD_SIZE": str(workers)}


@pytest.fixture
def node(monkeypatch, tmp_path):
    """Return a function that sets the sizes of the masks, and the cpuset."""

    def imitate(mask, cpuset="0-127", launcher=128, file=VERSION_2):
        files = {"self/cpuset": "/job\n", file: f"{cpuset}\n"}
        files |= {"9/stat": "9 (a (b) c.sh) S 8 9", "8/stat": "8 (hydra_pmi_proxy) S 0 8"}
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        sizes = {0: mask, 9: mask, 8: launcher}
        monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(sizes[pid])))

    monkeypatch.setattr(os, "cpu_count", lambda: 128)
    monkeypatch.setattr(os, "getppid", lambda: 9)
    monkeypatch.setattr(_cores, "_PROC", tmp_path)
    monkeypatch.setattr(_cores, "_CGROUPS", tmp_path)
    return imitate


CASES = {
    "alone": ((6,), {}, 6),
    "unbound": ((128,), mpiexec(3), 42),
    "full sockets": ((64,), mpiexec(128), 1),
    "a socket each": ((64,), mpiexec(2), 64),
    "three ranks on two sockets": ((64,), mpiexec(3), 32),
    "private masks": ((5,), mpiexec(8), 5),
    "shared cpuset": ((16, "0-15"), mpiexec(4), 4),
    "crowded cpuset": ((16, "0-15"), mpiexec(17), 0),
    "taskset mpiexec": ((16, "0-127", 16), mpiexec(4), 4),
    "allocation without cgroups": ((16,), mpiexec(4) | {"SLURM_CPUS_ON_NODE": "16"}, 4),
    "mpiexec inside a step": ((16, "0-15"), srun(2, 16) | mpiexec(4), 4),
    "srun binds": ((8, "0-31"), srun(4), 8),
    "srun does not bind": ((128,), srun(4, 8), 8),
    "srun with a cpuset per task": ((8, "0-7"), srun(4, 8), 8),
    "torchrun": ((32,), torchrun(4), 8),
    "srun torchrun": ((64,), srun(2, 64) | torchrun(4), 16),
    "PyTorch's variables under mpiexec": ((128,), mpiexec(4) | {"LOCAL_WORLD_SIZE": "4"}, 32),
}


@pytest.mark.parametrize(("layout", "environ", "cores"), CASES.values(), ids=CASES)
def test_the_cores_of_a_rank_and_the_threads_of_the_command(node, layout, environ, cores):
    node(*layout)
    assert _cores.cores_per_rank(environ=environ) == cores
    share_cores(environ := dict(environ))
    assert environ["OMP_NUM_THREADS"] == str(cores or 1)
    assert ("MPIR_CVAR_ENABLE_HEAVY_YIELD" in environ) == (cores == 0)


@pytest.mark.parametrize(
    ("file", "cores"),
    [(VERSION_2, 4), ("cpuset/job/cpuset.cpus", 4), ("cpuset/cpuset.cpus", 4), ("unknown", 8)],
)
def test_a_cpuset_over_two_sockets(node, file, cores):
    node(8, "0-7,64,70-76", file=file)
    assert _cores.cores_per_rank(4, {}) == cores


def test_ranks_outside_a_communicator_need_cores_too(node):
    node(128)
    assert _cores.cores_per_rank(2, mpiexec(64)) == 2


@pytest.mark.parametrize(("ranks", "has_two"), [(64, True), (128, False)])
def test_overlap_and_paropt_info_count_alike(node, monkeypatch, ranks, has_two):
    node(64)
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    comm = SimpleNamespace(node_size=ranks, gather_scalars=np.atleast_1d)
    assert dense._has_spare_core(comm) == has_two
    assert bool(environment._cores(comm).remedy) != has_two
