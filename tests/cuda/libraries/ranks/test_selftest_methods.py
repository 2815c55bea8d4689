"""What `paropt selftest` and `paropt bench` find and skip on GPUs."""

import cupy
import numpy as np
import pytest

from paropt_hpc.averaging import selftest_methods
from paropt_hpc.bench import run
from paropt_hpc.cluster import selftest, selftest_gpu
from paropt_hpc.errors import ParoptError
from paropt_hpc.kernels import device

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.fixture
def bench(comm, monkeypatch):
    monkeypatch.setattr(run, "_MAX_REPEATS", 1)
    return lambda *names: run.run_bench(comm, 1e-9, names, (2,), kernels=False)


@pytest.mark.slow
def test_one_rank_without_cupy_checks_all_kernels_of_averager(comm, monkeypatch):
    def watch(name, function):
        monkeypatch.setattr(
            module,
            name,
            lambda *given, **named: (used.add(name), function(*given, **named))[1],
        )

    module, used = device.required(), set()
    for name in filter(lambda name: name.islower() and name[0] != "_", dir(module)):
        watch(name, getattr(module, name))
    monkeypatch.setattr(selftest, "SIZES", (64,))
    selftest._check_cuda_module(comm)
    selftest_gpu.check_kernels()
    checked = used.copy()
    monkeypatch.setenv("PAROPT_NCCL", "1")
    for method in selftest_methods.methods(comm):
        selftest._averaged(method, comm, cupy.asarray)
    not_kernels = {"device_info", "refuse_capture", "free_bytes", "set_device", "restore_device"}
    assert used - checked <= not_kernels | {"describe", "open_step", "wait"}


@pytest.mark.parametrize("kernel", ["gossip_pull", "unpack"])
def test_a_kernel_that_does_nothing_on_one_rank_is_found(comm, monkeypatch, bench, kernel):
    if comm.rank == 1:
        monkeypatch.setattr(device.required(), kernel, lambda *_: None)
    checks = dict(selftest._on_gpu_arrays(comm))
    for name in "GPU: packing, few bits, gossip, messages", "Averager on GPUs: exact gossip":
        assert "differs from the reference" in selftest._run(comm, name, checks[name]).fault
    if kernel == "gossip_pull":
        with pytest.raises(ParoptError, match="the result is wrong"):
            bench("gossip_exact")


def test_nccl_is_skipped_if_one_rank_lacks_it(comm, monkeypatch, caplog, bench, hide_nccl):
    monkeypatch.setenv("PAROPT_NCCL", "1")
    if comm.rank == 1:
        hide_nccl()
    assert not [name for name, _ in selftest._on_gpu_arrays(comm) if "Averager" in name]
    assert ("not checked: this needs NCCL" in caplog.text) == (comm.rank == 0)
    measured = bench("allreduce")
    assert any("NCCL is skipped" in note and "nvidia-nccl-cu13" in note for note in measured.notes)
    assert [row.candidate for row in measured.rows[:2]] == ["PAROPT_NCCL=0", "MPI"]


def test_a_cupy_that_cannot_compile_is_not_needed(comm, monkeypatch, bench):
    if comm.rank == 1:
        monkeypatch.setattr(cupy, "asarray", lambda _: np.ones(1).no_nvrtc)
    checks = {name: one for name, one in selftest._on_gpu_arrays(comm) if "Averager" in name}
    for word in "2-bit Top-k", "tracked gossip":
        (name,) = (name for name in checks if word in name)
        assert not selftest._run(comm, name, checks[name]).fault
    measured = bench("topk_2bit")
    assert any("CuPy cannot compute" in note for note in measured.notes)
    assert any("GPU" in row.case for row in measured.rows)
