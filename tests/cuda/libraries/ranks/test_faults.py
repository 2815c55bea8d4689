"""These tests can fail: a sum is right as it ships, and wrong without a wait, event or guard."""

import contextlib

import cupy
import numpy as np
import pytest

from paropt_hpc.kernels import device

pytestmark = pytest.mark.mpi(min_size=2)

WAIT, EVENT, GUARD = "synchronize", "order", "set_device"  # of `_cuda`


@pytest.fixture
def route(request, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", str(int(request.param == "nccl")))
    if request.param == "aware_mpi":
        request.getfixturevalue("aware_mpi")


def sum_is_right(comm, first, calling):
    """The values are still on their way to the array when the ring is called."""
    values = np.arange(first, first + 1000, dtype=np.float32)
    array = cupy.asarray(values)
    with calling:
        comm.allreduce(array, "sum", "ring")
    return np.array_equal(array.get(), comm.size * values)


@pytest.mark.parametrize(
    ("route", "removed"),
    [
        ("staged", WAIT),
        ("aware_mpi", WAIT),
        ("nccl", EVENT),
        ("staged", GUARD),
        ("aware_mpi", GUARD),
    ],
    indirect=["route"],
)
def test_the_ring_needs_it(route, removed, comm, world, own_gpu, runtime, monkeypatch):
    if removed == GUARD and device.count() == 1:
        pytest.skip("expected: needs two GPUs")
    other = cupy.cuda.Device((own_gpu + 1) % device.count())
    calling = other if removed == GUARD else contextlib.nullcontext()
    assert all(world.allgather(sum_is_right(comm, 1, calling)))
    with monkeypatch.context() as patch:
        patch.setattr(device.cuda_module(), removed, lambda *_: None)
        assert not all(world.allgather(sum_is_right(comm, 2, calling)))
