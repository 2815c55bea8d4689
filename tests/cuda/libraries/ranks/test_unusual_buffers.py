"""Buffers on a GPU that are refused, or that take a rare path."""

import sys
from types import SimpleNamespace

import cupy
import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.comm.gpu import nccl
from paropt_hpc.comm.gpu.route_choice import connect
from paropt_hpc.comm.gpu.routes import _Address
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import FewBits, SumMemory, sparse_allreduce
from paropt_hpc.kernels import device, message

pytestmark = pytest.mark.mpi


def filled(n, value, dtype=np.uint8):
    return cupy.asarray(np.full(n, value, dtype))


@pytest.fixture
def alone():
    with Communicator(MPI.COMM_SELF) as made:
        yield made


def test_a_swap_checks_its_buffers(alone):
    wrong = {"one size": filled(3, 0), "contiguous": filled(8, 0)[::2], "on the GPU": np.zeros(4)}
    for text, outgoing in wrong.items():
        with pytest.raises((TypeError, ValueError), match=text):
            alone.swap([outgoing], [filled(4, 7)])


def test_a_single_rank_copies(alone):
    alone.swap([filled(4, 7, "f4")], [arrived := filled(4, 0, "f4")])
    assert (
        alone.neighbor_exchange(arrived, topology.ring(1), out=filled(4, 0, "f4")).tolist()
        == [7] * 4
    )
    assert connect(alone.transport, arrived).is_staged


def test_a_swap_advances_beside_the_training(comm):
    incoming = [filled(1, 99) for _ in range(comm.size)]
    comm.swap([filled(1, comm.rank)] * comm.size, incoming, idle=lambda: True)
    assert [one.item() for one in incoming] == [*range(comm.size)]


def test_a_result_must_be_writable_and_contiguous(alone):
    array = filled((2, 2), 1, "f4")
    described = array.__cuda_array_interface__ | {"data": (array.data.ptr, True)}
    with pytest.raises(ValueError, match="must be writable"):
        alone.allreduce(SimpleNamespace(__cuda_array_interface__=described))
    sent = cupy.asarray(message.encode(np.uint32([1]), np.float32([2]), 4))
    with pytest.raises(ValueError, match="contiguous in C order"):
        sparse_allreduce(alone, sent, array.T)


def test_printing_an_address_does_not_read_it():
    assert repr(_Address.of(device.vector(filled(4, 0)))) == "<4 bytes on a GPU>"


def test_the_memory_of_a_sum_copies_messages():
    memory = SumMemory()
    there = memory.copy_to_device(np.uint8([1, 2, 3]), filled(1, 0))
    assert device.is_device(there)
    assert memory.copy_to_host(there).tolist() == [1, 2, 3]


def test_an_averager_writes_to_the_host_on_request(comm):
    average, own = Averager(comm), [filled(3, 2 * comm.rank, "f4")]
    average(own)
    average(own, out=[out := np.empty(3, "f4")])
    assert out == pytest.approx(comm.size - 1)


def test_an_averager_says_why_it_cannot_use_the_gpu(alone, monkeypatch):
    monkeypatch.setattr(device, "why_none", lambda: "_cuda was not built")
    with pytest.raises(ConfigError, match="on a GPU, but _cuda was not built"):
        Averager(alone)(filled(3, 1, "f4"))


@pytest.mark.mpi(min_size=3)
def test_nodes_with_their_state_on_gpus_take_a_gradient_of_the_host(world):
    own, means = np.random.default_rng(world.rank).random(5000, "f4"), []
    with Communicator(world, node_size=2) as comm:
        for xp in np, cupy:
            (exchange := FewBits(comm)).start(own.size, own.dtype, xp)
            exchange.finish(mean := own.copy())
            means.append(mean)
    np.testing.assert_array_equal(*means)


@pytest.fixture
def by_nccl(world, monkeypatch):
    """A route, and a function that passes a buffer on around the ring."""
    monkeypatch.setenv(nccl.VARIABLE, "1")
    comm = Communicator(world)
    route = connect(comm.transport, filled(1, 0))
    after, before = (world.rank + 1) % world.size, (world.rank - 1) % world.size

    def post(sent, arrived):
        return route.post(1, [(after, device.vector(sent))], [(before, device.vector(arrived))])

    yield route, post
    world.Barrier()
    comm.release()


@pytest.mark.mpi(min_size=2)
@pytest.mark.usefixtures("a_gpu_for_each_rank")
def test_nccl_keeps_to_one_gpu(by_nccl, own_gpu):
    with cupy.cuda.Device((own_gpu + 1) % device.count()):
        elsewhere = filled(4, 0), filled(4, 0)
    with pytest.raises(ValueError, match=f"must stay on GPU {own_gpu}"):
        by_nccl[1](*elsewhere)


@pytest.mark.mpi(min_size=2)
def test_the_end_of_a_program_completes_its_transfers(by_nccl):
    route, post = by_nccl
    batch = post(filled(4, 7), arrived := filled(4, 0))
    nccl._close_all()
    assert batch.Test()
    assert arrived.tolist() == [7] * 4
    assert route not in nccl._open


@pytest.mark.mpi(min_size=2)
def test_an_exception_ends_nccl_without_waiting(by_nccl, monkeypatch):
    monkeypatch.setattr(sys, "last_value", ValueError(), raising=False)
    nccl._close_all()
    assert by_nccl[0].transport.failed
