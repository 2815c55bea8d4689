"""Arrays of Numba on the fake GPU, where CuPy is not installed."""

import fake_gpu
import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.cluster import selftest
from paropt_hpc.comm import topology
from paropt_hpc.comm.gpu import gpu_mpi
from paropt_hpc.exchange import sparse_allreduce
from paropt_hpc.kernels import message, topk
from paropt_hpc.train import Gossip

pytestmark = pytest.mark.mpi


@pytest.fixture
def cuda(monkeypatch):
    monkeypatch.setenv(gpu_mpi.VARIABLE, "1")
    return fake_gpu.install_numba(monkeypatch)


def assert_as_on_the_host(run, comm, cuda):
    here = np.random.default_rng(comm.rank).standard_normal(20_000, np.float32)
    there = cuda.to_device(here, stream=7)
    run(here)
    run(there)
    np.testing.assert_allclose(there.copy_to_host(), here, atol=1e-6)


@pytest.mark.parametrize("algorithm", ["ring", "mpi", "recursive_doubling"])
def test_mean(algorithm, comm, cuda):
    assert_as_on_the_host(lambda x: comm.allreduce(x, "mean", algorithm), comm, cuda)


def test_sparse_allreduce(comm, cuda):
    def run(x):
        sparse_allreduce(comm, message.encode(*topk.select(x, 50)[:2], x.size), x)

    assert_as_on_the_host(run, comm, cuda)


@pytest.mark.parametrize("options", [{}, {"bits": 4}, {"overlap": True}, {"mixing_momentum": 0.1}])
def test_gossip(options, comm, cuda):
    def run(x):
        gossip = Gossip(comm, None, topology.ring(comm.size), **options)
        gossip.start(x)
        x[:100] = comm.rank
        gossip.step(x, x)
        gossip.finish(x)

    assert_as_on_the_host(run, comm, cuda)


@pytest.mark.parametrize("options", [{}, {"density": 0.1}, {"bits": 4}, {"topology": "ring"}])
def test_averager(options, comm, cuda):
    assert_as_on_the_host(lambda x: Averager(comm, **options)(x, out=x), comm, cuda)


def test_the_ring_keeps_its_workspace(comm, cuda):
    comm.allreduce(cuda.to_device(np.ones(1001)))
    cuda.fake.allocate = None
    comm.allreduce(ones := cuda.to_device(np.ones(777, np.float32)))
    assert (ones.copy_to_host() == comm.size).all()


@pytest.mark.parametrize("direct", ["0", "1"])
def test_selftest(direct, comm, cuda, monkeypatch):
    def fault():
        return selftest._run(comm, *selftest._on_gpu_arrays(comm)[-1]).fault

    monkeypatch.setenv(gpu_mpi.VARIABLE, direct)
    assert not fault()
    if comm.rank == 0:
        cuda.fake.divide = None
    assert "not callable" in fault()
