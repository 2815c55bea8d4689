"""The check at the start passes on NVRTC's PTX, and finds faults that are put into the kernels."""

import emulated_gpu
import pytest
import torch
from suite_grids import mostly_slow

from paropt_hpc.cluster.selftest import run_selftest
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ParoptError
from paropt_hpc.kernels import nvrtc
from paropt_hpc.kernels.gpu import driver as cuda_driver
from paropt_hpc.torch.compression import gpu
from paropt_hpc.torch.compression.cuda import check

DEVICE = torch.device("cpu")


@pytest.mark.parametrize(
    ("cuda", "capability"),
    mostly_slow([(13, 91), (12, 76), (12, 990), (13, 76), (13, 990)], but=[0]),
)
def test_the_check_runs_all_kernels_and_passes(monkeypatch, driver, cuda, capability):
    launched, queue = set(), cuda_driver.DriverKernels._queue
    monkeypatch.setattr(
        cuda_driver.DriverKernels, "_queue", lambda *all: launched.add(all[1]) or queue(*all)
    )
    monkeypatch.setattr(emulated_gpu, "CUDA", cuda)
    monkeypatch.setattr(driver["capability"], "value", capability)
    assert f"compiled by NVRTC {cuda}." in gpu.checked_kernels(DEVICE)[1]
    assert launched == cuda_driver.KERNELS.keys()


@pytest.mark.parametrize(
    ("file", "old", "new", "finding"),
    mostly_slow(
        [
            (
                "block_records.cuh",
                "__syncthreads();\n    cut =",
                "cut =",
                "race in shared.*sparse_rec",
            ),
            ("subspace.cuh", "__syncthreads();\n  make_", "make_", "race in global memory.*follow"),
            (
                "low_rank_tables.cuh",
                "i = number * kThreads +",
                "i =",
                "race in global.*add_partials",
            ),
            (
                "low_rank.cu",
                "__syncthreads();",
                "if (!team_lane()) return; __syncthreads();",
                "do not reach",
            ),
            ("low_rank_products.cuh", "j >= n ? 0", "j > n ? 0", "out of bounds.*project"),
            (
                "block_records.cuh",
                "positions[kSyncBlock]",
                "positions[kSyncBlock - 2]",
                "of bounds",
            ),
            (
                "low_rank_messages.cu",
                "kBits, Bytewise",
                "kBits, few_bits_kernels::Aligned",
                "misalig",
            ),
        ],
        but=[0],
    ),
)
def test_the_interpreter_finds_a_fault_in_the_source(monkeypatch, file, old, new, finding):
    sources = nvrtc._sources()
    assert old in sources[f"cuda/{file}"]
    sources[f"cuda/{file}"] = sources[f"cuda/{file}"].replace(old, new)
    monkeypatch.setattr(nvrtc, "_sources", lambda: sources)
    monkeypatch.setattr(emulated_gpu, "compiled", emulated_gpu.compiled.__wrapped__)
    with pytest.raises(RuntimeError, match=finding):
        gpu.checked_kernels(DEVICE)


@pytest.mark.parametrize(
    "name", mostly_slow(sorted(set(cuda_driver._LOW_RANK) - {"place"}), but=[0])
)
def test_the_check_depends_on_what_each_kernel_writes(monkeypatch, name):
    monkeypatch.setattr(check, "BITS", ())
    emulated_gpu.damage(monkeypatch, f"::{name}_kernel", "\tst.global", "// ")
    with pytest.raises(ParoptError, match="Top-k differs from that of the CPU"):
        gpu.checked_kernels(DEVICE)


def test_paropt_selftest_makes_the_check(monkeypatch):
    monkeypatch.setattr(gpu, "device_of", lambda comm: DEVICE)
    assert run_selftest(SerialCommunicator())[-1][:2] == ("CUDA: quantization, Top-k", "")
    emulated_gpu.damage(monkeypatch, "follow", "sub.rn.f64", "add.rn.f64")
    assert (
        "the state of low-rank plus Top-k differs" in run_selftest(SerialCommunicator())[-1].fault
    )
