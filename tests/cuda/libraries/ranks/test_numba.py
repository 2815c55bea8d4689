"""Arrays of Numba, where CuPy is not installed."""

import numpy as np
import pytest
from numba import cuda

from paropt_hpc import Averager
from paropt_hpc.cluster import selftest
from paropt_hpc.comm import topology
from paropt_hpc.exchange import sparse_allreduce
from paropt_hpc.kernels import device, message, topk
from paropt_hpc.train import Gossip

pytestmark = pytest.mark.mpi


@pytest.fixture(autouse=True, params=["staged", "aware_mpi"])
def transport(request, without_cupy):
    if request.param != "staged":
        request.getfixturevalue(request.param)


def assert_as_on_the_host(run, comm):
    here = np.random.default_rng(comm.rank).standard_normal(20_000, np.float32)
    stream = cuda.stream()
    there = cuda.to_device(here, stream)
    run(here)
    run(there)
    found = there.copy_to_host(stream=stream)
    stream.synchronize()
    np.testing.assert_allclose(found, here, atol=1e-6)


@pytest.mark.parametrize("algorithm", ["ring", "mpi", "recursive_doubling"])
def test_mean(algorithm, comm):
    assert_as_on_the_host(lambda x: comm.allreduce(x, "mean", algorithm), comm)


def test_sparse_allreduce(comm):
    def run(x):
        sparse_allreduce(comm, message.encode(*topk.select(x, 50)[:2], x.size), x)

    assert_as_on_the_host(run, comm)


@pytest.mark.parametrize("options", [{}, {"bits": 4}, {"overlap": True}, {"mixing_momentum": 0.1}])
def test_gossip(options, comm):
    def run(x):
        gossip = Gossip(comm, None, topology.ring(comm.size), **options)
        gossip.start(x)
        x[:100] = comm.rank
        gossip.step(x, x)
        gossip.finish(x)

    assert_as_on_the_host(run, comm)


@pytest.mark.parametrize(
    "options",
    [{}, {"density": 0.1}, {"density": 0.1, "bits": 2}, {"bits": 4}, {"topology": "ring"}],
)
def test_averager(options, comm):
    assert_as_on_the_host(lambda x: Averager(comm, **options)(x, out=x), comm)


def test_the_ring_keeps_its_workspace(comm, counting):
    comm.allreduce(cuda.to_device(np.ones(1001)))
    ones = cuda.to_device(np.ones(777, np.float32))
    with counting() as counts:
        comm.allreduce(ones)
    if counts:
        assert counts.allocations == counts.pinned_allocations == 0
    assert (ones.copy_to_host() == comm.size).all()


def test_selftest(comm, monkeypatch):
    def fault():
        return selftest._run(comm, *selftest._on_gpu_arrays(comm)[-1]).fault

    assert not fault()
    if comm.rank == 0:
        monkeypatch.setattr(device.cuda_module(), "divide", None)
    assert "not callable" in fault()
