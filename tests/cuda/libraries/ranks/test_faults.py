"""These tests can fail: a sum is right as it ships, and wrong without a wait or an event."""

import cupy
import numpy as np
import pytest

from paropt_hpc.kernels import device

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.fixture
def route(request, monkeypatch):
    monkeypatch.setenv("PAROPT_NCCL", str(int(request.param == "nccl")))
    if request.param == "aware_mpi":
        request.getfixturevalue("aware_mpi")


def sum_is_right(comm, first):
    """The values are still on their way to the array when the ring is called."""
    values = np.arange(first, first + 1000, dtype=np.float32)
    array = cupy.asarray(values)
    comm.allreduce(array, "sum", "ring")
    return np.array_equal(array.get(), comm.size * values)


@pytest.mark.parametrize("route", ["staged", "aware_mpi", "nccl"], indirect=True)
def test_the_ring_needs_them(route, comm, world, runtime, monkeypatch):
    assert all(world.allgather(sum_is_right(comm, 1)))
    with monkeypatch.context() as patch:
        patch.setattr(device.required(), "wait", lambda *_: None)
        patch.setattr(device.required().Stream, "follow", lambda *_: None)
        patch.setattr(device.required().Stream, "precede", lambda *_: None)
        assert not all(world.allgather(sum_is_right(comm, 2)))


@pytest.mark.parametrize("route", ["staged", "aware_mpi", "nccl"], indirect=True)
def test_the_ring_selects_the_gpu_of_its_array(route, comm, own_gpu):
    array = cupy.asarray(values := np.arange(1000, dtype=np.float32))
    with cupy.cuda.Device((own_gpu + 1) % device.count()):
        comm.allreduce(array, "sum", "ring")
    np.testing.assert_array_equal(array.get(), comm.size * values)
