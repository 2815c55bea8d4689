"""The cores of a rank, on an imitated node with two sockets of 64."""

import os
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from paropt_hpc._util import affinity
from paropt_hpc.bench import run
from paropt_hpc.cli.threads import share_cores
from paropt_hpc.cluster import installation
from paropt_hpc.comm import SerialCommunicator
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


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.fixture
def node(monkeypatch, tmp_path):
    """Return a function that sets the sizes of the masks, and the cpuset."""

    def imitate(mask, cpuset="0-127", launcher=128, file=VERSION_2):
        files = {"self/cpuset": "/job\n", file: f"{cpuset}\n"}
        files |= {"9/stat": "9 (a (b) c.sh) S 8 9", "8/stat": "8 (hydra_pmi_proxy) S 0 8"}
        write(tmp_path, files)
        sizes = {0: mask, 9: mask, 8: launcher}
        monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(sizes[pid])))

    monkeypatch.setattr(os, "cpu_count", lambda: 128)
    monkeypatch.setattr(os, "getppid", lambda: 9)
    monkeypatch.setattr(affinity, "_PROC", tmp_path)
    monkeypatch.setattr(affinity, "_CGROUPS", tmp_path)
    monkeypatch.setattr(affinity, "_CPUS", tmp_path)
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
    assert affinity.cores_per_rank(environ=environ) == cores
    share_cores(environ := dict(environ))
    assert environ["OMP_NUM_THREADS"] == str(cores or 1)
    assert ("MPIR_CVAR_ENABLE_HEAVY_YIELD" in environ) == (cores == 0)


@pytest.mark.parametrize(
    ("file", "cores"),
    [(VERSION_2, 4), ("cpuset/job/cpuset.cpus", 4), ("cpuset/cpuset.cpus", 4), ("unknown", 8)],
)
def test_a_cpuset_over_two_sockets(node, file, cores):
    node(8, "0-7,64,70-76", file=file)
    assert affinity.cores_per_rank(4, {}) == cores


def test_ranks_outside_a_communicator_need_cores_too(node):
    node(128)
    assert affinity.cores_per_rank(2, mpiexec(64)) == 2


@pytest.mark.parametrize(("ranks", "has_two"), [(64, True), (128, False)])
def test_overlap_and_paropt_info_count_alike(node, monkeypatch, ranks, has_two):
    node(64)
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    comm = SimpleNamespace(node_size=ranks, gather_scalars=np.atleast_1d)
    assert dense._has_spare_core(comm) == has_two
    assert bool(installation._cores(comm).remedy) != has_two


def version_1(folder, quota):
    return {f"cpu/{folder}/cpu.cfs_quota_us": quota, f"cpu/{folder}/cpu.cfs_period_us": "50000\n"}


QUOTAS = {
    "none": ("0::/a", {"a/cpu.max": "max 100000\n"}, 128),
    "a container": ("0::/", {"cpu.max": "850000 100000\n"}, 8),
    "less than a core": ("0::/", {"cpu.max": "20000 100000\n"}, 1),
    "more than the cores": ("0::/", {"cpu.max": "999 1\n"}, 128),
    "of a parent": ("0::/a/b", {"a/cpu.max": "4 1", "a/b/cpu.max": "6 1", "c/cpu.max": "1 1"}, 4),
    "of the child": ("0::/a/b", {"a/cpu.max": "max 1", "a/b/cpu.max": "6 1"}, 6),
    "none in version 1": ("2:cpu,cpuacct:/a", version_1("a", "-1\n"), 128),
    "version 1": (
        "3:cpuset:/b\n2:cpuacct,cpu:/a",
        version_1("a", "200000") | version_1("b", "1"),
        4,
    ),
    "version 1 in a container": ("2:cpu:/docker/1\n0::/", version_1("", "300000"), 6),
    "nested in it": ("2:cpu:/docker/1/a", version_1("", "300000") | version_1("a", "100000"), 2),
}


@pytest.mark.parametrize(("groups", "files", "cores"), QUOTAS.values(), ids=QUOTAS)
def test_ranks_divide_a_cpu_quota(node, tmp_path, monkeypatch, groups, files, cores):
    node(128)
    write(tmp_path, files | {"self/cgroup": f"{groups}\n"})
    assert affinity.cores_per_rank(environ={}) == cores
    assert affinity.cores_per_rank(environ=mpiexec(2)) == cores // 2
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(affinity, "cores_per_rank", partial(affinity.cores_per_rank, environ={}))
    monkeypatch.setattr(affinity, "local_sizes", {1})
    assert dict(affinity._openmp_defaults()).get("OMP_NUM_THREADS", "128") == str(cores)


HYDRA = {"PMI_RANK": "0", "PMI_SIZE": "2", "MPI_LOCALRANKID": "0", "MPI_LOCALNRANKS": "2"}
SOCKETS = {"SLURM_CPUS_PER_TASK": "64", "SLURM_JOB_CPUS_PER_NODE": "128(x2)"}
BINDINGS = {
    "srun 22.05": ((1, "0-1"), srun(2) | SOCKETS, "srun --cpus-per-task=64"),
    "its only task": ((1, "0"), srun(1) | SOCKETS, "srun --cpus-per-task=64"),
    "MPICH by that srun": ((1, "0", 1), HYDRA | SOCKETS, "srun --cpus-per-task=64"),
    "MPICH": ((1,), HYDRA, "mpiexec -bind-to core:64"),
    "Open MPI": ((1,), mpiexec(4), "mpirun --map-by slot:PE=32"),
    "Open MPI in a job": ((1,), mpiexec(2) | SOCKETS, "mpirun --map-by slot:PE=64"),
    "a socket each": ((64,), srun(2) | SOCKETS, ""),
    "a core each": ((1,), mpiexec(128), ""),
    "one CPU was asked for": ((1,), srun(2, 1), ""),
    "unbound": ((128,), mpiexec(3), ""),
    "taskset mpiexec": ((2, "0-127", 2), HYDRA, ""),
    "no launcher": ((1,), {}, ""),
}


@pytest.mark.parametrize(("layout", "environ", "flag"), BINDINGS.values(), ids=BINDINGS)
def test_a_narrow_binding_gets_the_flag_of_its_launcher(node, layout, environ, flag):
    node(*layout)
    advice = affinity.binding_advice(environ=environ)
    assert advice.endswith(f"start it with {flag}") if flag else not advice


def test_the_flag_of_mpirun_counts_whole_cores(node, tmp_path):
    node(2)
    write(tmp_path, {"cpu0/topology/thread_siblings_list": "0-1\n"})
    assert affinity.binding_advice(environ=mpiexec(2)).endswith("PE=32")


def test_a_rank_for_each_core_is_not_sent_after_its_hyperthread(node, tmp_path):
    node(1)
    write(tmp_path, {"cpu0/topology/thread_siblings_list": "0,64\n"})
    assert not affinity.binding_advice(environ=mpiexec(64))


def test_the_commands_name_a_binding_and_not_fewer_threads(node, monkeypatch):
    node(1)
    for name, value in (mpiexec(2) | {"OMP_NUM_THREADS": "64"}).items():
        monkeypatch.setenv(name, value)
    advice = affinity.binding_advice()
    assert "bound a rank to 1 of the 64 CPUs" in advice
    assert installation._cores(SerialCommunicator()).remedy == advice
    assert f"Cores are idle: {advice}." in run._notes(SerialCommunicator(), advice, kernels=False)
