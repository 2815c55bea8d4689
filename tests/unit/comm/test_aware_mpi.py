"""Whether MPI gets arrays on a GPU, and which GPU a rank uses."""

import sys
from types import SimpleNamespace

import pytest

from paropt_hpc.comm.core import native
from paropt_hpc.comm.gpu import aware_mpi, nccl_communicators
from paropt_hpc.comm.gpu.aware_mpi import Awareness, through_mpi
from paropt_hpc.comm.launcher import local_device
from paropt_hpc.errors import ConfigError

pytestmark = pytest.mark.launching


@pytest.fixture
def uncached_awareness():
    aware_mpi.awareness.cache_clear()
    yield
    aware_mpi.awareness.cache_clear()


def test_the_variable_decides_before_the_library(monkeypatch):
    monkeypatch.setattr(aware_mpi, "awareness", lambda: Awareness(True, "says the test"))
    assert through_mpi({})
    assert through_mpi({"PAROPT_GPU_MPI": "auto"})
    assert not through_mpi({"PAROPT_GPU_MPI": "0"})
    monkeypatch.setattr(aware_mpi, "awareness", lambda: Awareness(False, "says the test"))
    assert not through_mpi({})
    assert through_mpi({"PAROPT_GPU_MPI": "1"})
    with pytest.raises(ConfigError, match="PAROPT_GPU_MPI must be 0, 1 or auto, got 'yes'"):
        through_mpi({"PAROPT_GPU_MPI": "yes"})


@pytest.mark.parametrize(
    ("library", "variable"),
    [
        ("CRAY MPICH version 8.1.28", "MPICH_GPU_SUPPORT_ENABLED"),
        ("MVAPICH2 Version 2.3.7", "MV2_USE_CUDA"),
        ("Intel(R) MPI Library 2021.11", "I_MPI_OFFLOAD"),
    ],
)
def test_libraries_with_a_switch(library, variable, monkeypatch, uncached_awareness):
    monkeypatch.setattr(native, "library", lambda: library)
    monkeypatch.delenv(variable, raising=False)
    assert aware_mpi.awareness() == (False, f"{variable} is not set")
    aware_mpi.awareness.cache_clear()
    monkeypatch.setenv(variable, "1")
    assert aware_mpi.awareness() == (True, f"{variable} is 1")


def test_a_library_without_the_query(monkeypatch, uncached_awareness):
    monkeypatch.setattr(native, "library", lambda: "Some MPI 1.0")
    monkeypatch.setattr(aware_mpi, "_loaded_library", lambda: "/no/such/libmpi.so")
    assert aware_mpi.awareness() == (False, "it has no MPIX_Query_cuda_support")
    monkeypatch.setattr(aware_mpi, "_loaded_library", lambda: None)
    aware_mpi.awareness.cache_clear()
    assert not aware_mpi.awareness().aware


@pytest.mark.medium
@pytest.mark.skipif(sys.platform != "linux", reason="looks at /proc")
def test_the_loaded_library_is_queried(run_python):
    done = run_python(
        "from paropt_hpc.comm.gpu import aware_mpi as gpu_mpi; print(*gpu_mpi.awareness())"
    )
    aware, reason = done.stdout.strip().split(" ", 1)
    assert reason == f"MPIX_Query_cuda_support is {int(aware == 'True')}"


def test_the_rank_on_the_node_selects_the_gpu_not_slurm(monkeypatch):
    monkeypatch.setenv("SLURM_LOCALID", "0")
    places = [local_device(SimpleNamespace(node_rank=r, node_size=4), 2) for r in range(4)]
    assert places == [0, 1, 0, 1]


@pytest.mark.parametrize(
    ("switch", "layer", "loaded", "transports", "doubt"),
    [
        (b"\1", "ob1", ["libucp"], "", ""),
        (b"\0", "ob1", [], "", "opal_cuda_support is 0"),
        (b"\1", "cm", [], "", "pml cm"),
        (b"\1", "ucx", [], "", "UCX has not loaded"),
        (b"\1", "ucx", ["libuct_cuda"], "", ""),
        (b"\1", "ucx", ["libuct_cuda"], "rc,cuda_copy", ""),
        (b"\1", "ucx", ["libuct_cuda"], "^cuda_ipc", ""),
        (b"\1", "ucx", ["libuct_cuda"], "rc,sm", "UCX_TLS is rc,sm"),
        (b"\1", "ucx", ["libuct_cuda"], "^cuda", "UCX_TLS is ^cuda"),
        (b"", None, [], "", ""),
        (b"", None, ["libucp"], "", "UCX has not loaded"),
    ],
)
def test_cuda_support_must_be_switched_on(
    switch, layer, loaded, transports, doubt, monkeypatch, uncached_awareness
):
    component = bytes(40) + b"pml".ljust(44, b"\0") + layer.encode() if layer else b""
    variables = {"opal_cuda_support": switch, "mca_pml_base_selected_component": component}
    monkeypatch.setenv("UCX_TLS", transports)
    monkeypatch.setattr(native, "library", lambda: "Some MPI 1.0")
    monkeypatch.setattr(aware_mpi, "_query", lambda path: 1)
    monkeypatch.setattr(
        aware_mpi, "_loaded", lambda name: [name] * (name in ["libmpi.so", *loaded])
    )
    monkeypatch.setattr(aware_mpi, "_variable", lambda path, name, size: variables[name])
    assert aware_mpi.awareness().aware == (not doubt)
    assert doubt in aware_mpi.awareness().reason


@pytest.mark.parametrize("library", ["MVAPICH 4.1", "MVAPICH-Plus 3.0"])
@pytest.mark.parametrize(
    ("switch", "answer", "aware"),
    [
        ("1", 1, True),
        ("", 1, True),
        ("0", 1, False),
        ("1", 0, False),
        ("1", None, True),
        ("", None, False),
    ],
)
def test_mvapich_plus(library, switch, answer, aware, monkeypatch, uncached_awareness):
    monkeypatch.setenv("MVP_ENABLE_GPU", switch)
    monkeypatch.delenv("MV2_USE_CUDA", raising=False)
    monkeypatch.setattr(native, "library", lambda: library)
    monkeypatch.setattr(aware_mpi, "_loaded", lambda name: [name] * (name == "libmpi.so"))
    monkeypatch.setattr(aware_mpi, "_variable", lambda path, name, size: b"")
    monkeypatch.setattr(aware_mpi, "_query", lambda path: answer)
    assert aware_mpi.awareness().aware == aware


@pytest.mark.parametrize(
    ("size", "mebibytes"), [("", 384), ("8388608", 512), ("0x800000", 512), ("-2", 384), ("x", 384)]
)
def test_the_memory_for_nccl_follows_its_buffer_size(monkeypatch, size, mebibytes):
    monkeypatch.setenv("NCCL_BUFFSIZE", size)
    assert nccl_communicators._bytes_per_peer() == mebibytes << 20
