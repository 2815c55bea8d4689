"""The paths that only an installation without the native modules takes."""

import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, python_endpoint, ring_allreduce, topology
from paropt_hpc.comm.gossip import neighbor_exchange
from paropt_hpc.exchange import sparse_allreduce
from paropt_hpc.exchange.sparse_sum import native
from paropt_hpc.kernels import message

pytestmark = pytest.mark.mpi(min_size=2)

MESSAGE = message.encode(np.uint32([1]), np.float32([2]), 4)


@pytest.fixture
def plain(world):
    with Communicator(world, backend="reference") as made:
        yield made


def test_a_message_may_exceed_the_largest_count(world):
    with Communicator(world, backend="reference", max_count=7) as comm:
        before = (comm.rank - 1) % comm.size
        request = comm.isend(np.arange(10.0) + comm.rank, (comm.rank + 1) % comm.size)
        comm.recv(arrived := np.empty(10), before)
        request.wait()
    np.testing.assert_array_equal(arrived, np.arange(10) + before)


def test_a_swap_advances_beside_the_training(plain, monkeypatch):
    monkeypatch.setattr(python_endpoint, "drive_mpi", lambda: 1.0)  # as if data kept moving
    incoming = np.empty((plain.size, 200_000), np.uint8)
    plain.swap(list(np.full_like(incoming, plain.rank)), list(incoming), idle=lambda: True)
    assert (np.arange(plain.size) == incoming.T).all()


def test_an_interrupt_that_loses_a_message_ends_the_communicator(world, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    comm = Communicator(world, backend="reference")
    comm.send(np.ones(1), (comm.rank + 1) % comm.size)
    comm.transport.mpi.Probe()
    world.Barrier()
    with monkeypatch.context() as patch:
        patch.setattr(python_endpoint._Messages, "wait", interrupt)
        with pytest.raises(KeyboardInterrupt):
            comm.recv(np.empty(1))
    assert comm.transport.failed
    world.Barrier()
    comm.abandon()


def test_the_ring_averages_float16_in_float32(world):
    ring_allreduce(world, vector := np.full(9, 60_000, np.float16), "mean", backend="reference")
    assert (vector == 60_000).all()


def test_gossip_of_complex_numbers_on_ever_new_graphs(plain, monkeypatch):
    monkeypatch.setattr(neighbor_exchange, "_MAX_KEPT", 1)
    values = np.arange(plain.size) * (1 + 2j)
    for own in 0.5, 0.25:
        matrix = own * np.eye(plain.size) + (1 - own) / plain.size
        mixed = plain.neighbor_exchange(values[[plain.rank]], topology.from_matrices(matrix))
        assert mixed == pytest.approx(matrix[plain.rank] @ values)
    assert len(plain.transport.cached(neighbor_exchange.Neighborhoods)) == 1


def test_sparse_sums_with_different_arguments_raise_on_all_ranks(plain):
    op = "mean" if plain.rank == 1 else "sum"
    with pytest.raises(ValueError, match="the same op, but rank 1 passed"):
        sparse_allreduce(plain, MESSAGE, np.empty(4, np.float32), op=op)


def test_a_sparse_sum_without_the_native_kernels(world, monkeypatch):
    monkeypatch.setenv("PAROPT_BACKEND", "reference")
    monkeypatch.setattr(native, "native_module", lambda: None)
    monkeypatch.setattr(native, "_planner", native._planner.__wrapped__)
    with Communicator(world, backend="native") as comm:
        sparse_allreduce(comm, MESSAGE, dense := np.empty(4, np.float32))
    assert dense.tolist() == [0, 2 * world.size, 0, 0]


@pytest.mark.parametrize("options", [{}, {"density": 0.1}, {"bits": 4}], ids=str)
def test_lists_of_large_arrays_get_the_native_result(comm, plain, options):
    arrays = list(np.random.default_rng(comm.rank).integers(9, size=(2, 70_000)).astype("f4"))
    found, expected = (Averager(one, **options) for one in (plain, comm))
    for _ in range(2):
        np.testing.assert_allclose(found(arrays), expected(arrays), rtol=1e-6)


@pytest.mark.parametrize("options", [{}, {"density": 0.1, "bits": 2}, {"bits": 4}], ids=str)
def test_the_reference_kernels_give_lists_the_same_bits(plain, monkeypatch, options):
    arrays = [one.T for one in np.random.default_rng(plain.rank).random((2, 50, 70), "f4")]
    expected = Averager(plain, **options)(arrays)
    monkeypatch.setenv("PAROPT_BACKEND", "reference")
    np.testing.assert_array_equal(Averager(plain, **options)(arrays), expected)
