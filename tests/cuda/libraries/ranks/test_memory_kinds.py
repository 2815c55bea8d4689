"""Mapped and managed arrays, and a GPU whose free memory is in CuPy's pool."""

import gc
import sys
from contextlib import closing

import cupy
import numpy as np
import pytest
from numba import cuda

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.exchange import state_placement
from paropt_hpc.kernels import device

pytestmark = pytest.mark.mpi

METHODS = [{}, {"density": 0.05}, {"density": 0.05, "bits": 2}, {"bits": 4}, {"topology": "ring"}]


@cuda.jit
def fill(out, value):
    out[cuda.grid(1)] = value


@pytest.mark.parametrize("make", [cuda.mapped_array, cuda.managed_array])
@pytest.mark.parametrize("has_stream", [False, True])
def test_the_host_waits_for_a_kernel_on_its_array(comm, monkeypatch, make, has_stream):
    monkeypatch.setattr(device, "cuda_module", lambda: None)
    stream = cuda.stream() if has_stream else 0
    array, average = make(64, np.float32, stream=stream), Averager(comm)
    for call in (
        lambda: average(array, out=array),
        lambda: Averager(comm)(array[::2]),
        lambda: comm.allreduce(array, "mean"),
    ):
        array[:] = 0
        fill[1, 64, stream](array, 1.0 + comm.rank)
        assert (np.asarray(call()) == (1 + comm.size) / 2).all()


@pytest.mark.parametrize("options", METHODS, ids=str)
def test_managed_memory_of_cupy_counts_as_that_of_the_gpu(comm, options):
    here = np.random.default_rng(comm.rank).standard_normal(5000, np.float32)
    with cupy.cuda.using_allocator(cupy.cuda.malloc_managed):
        there = cupy.asarray(here)
        Averager(comm, **options)(there, out=there)
    np.testing.assert_allclose(there.get(), Averager(comm, **options)(here), atol=1e-6)


@pytest.mark.usefixtures("runtime")
@pytest.mark.parametrize("nccl", ["0", "1"])
@pytest.mark.parametrize("options", METHODS[:4], ids=str)
def test_a_mean_needs_no_memory_beside_the_pool(comm, monkeypatch, options, nccl):
    here = np.random.default_rng(comm.rank).standard_normal(5000, np.float32)
    expected = Averager(comm, **options)(here)
    monkeypatch.setenv("PAROPT_NCCL", nccl)
    device.required().contexts().clear()
    gc.collect()
    with cupy.cuda.using_allocator(cupy.cuda.MemoryPool().malloc):
        cupy.empty(1 << 22, np.uint8)
        there, (free, total) = cupy.asarray(here), cupy.cuda.runtime.memGetInfo()
        monkeypatch.setenv("EMULATED_GPU_MEMORY", str(total - free + 64))
        (average := Averager(comm, **options))(there, out=there)
    assert not average._engine.packing.is_on_host
    np.testing.assert_allclose(there.get(), expected, atol=1e-6)


@pytest.mark.parametrize("make", [cuda.mapped_array, cuda.managed_array])
@pytest.mark.parametrize("options", METHODS, ids=str)
@pytest.mark.parametrize("has_kernels", [True, False])
def test_mapped_arrays_count_as_those_of_the_host(
    comm, monkeypatch, caplog, make, options, has_kernels
):
    if not has_kernels:
        monkeypatch.setattr(device, "cuda_module", lambda: None)
    state_placement._warn_once.cache_clear()
    here = np.random.default_rng(comm.rank).standard_normal(5000, np.float32)
    array = make(5000, np.float32)
    array[:] = here
    Averager(comm, **options)(array, out=array)
    assert np.array_equal(np.asarray(array), Averager(comm, **options)(here))
    assert "through the host" not in caplog.text


@pytest.mark.parametrize("options", METHODS, ids=str)
def test_a_rank_without_cupy_stays_on_its_gpu(comm, monkeypatch, caplog, options):
    if comm.rank == comm.size - 1:
        monkeypatch.setitem(sys.modules, "cupy", None)
    state_placement._warn_once.cache_clear()
    for _ in range(2):
        array = cuda.to_device(np.ones(5000, np.float32))
        (average := Averager(comm, **options))(array, out=array)
    assert not average._engine.packing.is_on_host
    assert "which is slow" not in caplog.text


def test_a_checkpoint_keeps_orders_and_fields_on_the_gpu(comm, folder):
    values = np.arange(24.0).reshape(2, 3, 4)
    records = np.array([(1.5, 2)], [("x", "f8"), ("id", "i8")])
    state = [cupy.asarray(values).transpose(order) for order in ((2, 1, 0), (1, 2, 0))]
    state += [cuda.to_device(values.T), cuda.to_device(records)]
    with closing(Checkpointer(folder, Averager(comm))) as own:
        own.save(state)
        for given in state, None:
            for found, saved in zip(own.restore(given), state, strict=True):
                assert (type(found), found.strides) == (type(saved), saved.strides)
                to_host = getattr(type(saved), "get", None) or type(saved).copy_to_host
                assert np.array_equal(to_host(found), to_host(saved))
