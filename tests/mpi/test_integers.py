"""Ranks agree although only some have their whole numbers as floats."""

import numpy as np
import pytest
from whole_step import step_of

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.exchange import sparse_allreduce
from paropt_hpc.kernels import message

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.fixture
def n(world):
    return float if world.rank else int


def test_options_of_a_communicator(world, n):
    with Communicator(world, node_size=n(1), segment_bytes=n(4096), leaders=n(1)) as comm:
        assert comm.shape.nodes == world.size
        assert comm.empty(n(5)).shape == (5,)
        with comm.split(n(0), n(-comm.rank)) as turned:
            assert turned.rank == comm.size - 1 - comm.rank


def test_ranks_tags_and_counts(comm, n):
    own, rows = np.full(1, comm.rank), np.empty(comm.size, int)
    comm.gather(own, rows, n(1))
    comm.broadcast(rows, n(1))
    assert rows.tolist() == list(range(comm.size))
    comm.scatter(rows[::-1].copy(), own, n(1))
    assert own[0] == comm.size - 1 - comm.rank
    comm.alltoall(rows.copy(), rows, [n(1)] * comm.size, np.ones(comm.size, n))
    assert rows.tolist() == [comm.rank] * comm.size
    sent = comm.isend(np.full(1, comm.rank), n((comm.rank + 1) % comm.size), n(7))
    assert comm.recv(own, n((comm.rank - 1) % comm.size), n(7)) == own[0]
    sent.wait()


def test_the_step_of_a_topology(comm, n):
    graph = topology.one_peer_exponential(comm.size)
    (source,) = graph.neighbors(comm.rank, 1).sources
    for _ in range(2):  # the second call takes the fast path
        mixed = comm.neighbor_exchange(np.full(1, float(comm.rank)), graph, n(1))
        assert mixed[0] == (comm.rank + source) / 2
    (arrived,) = comm.neighbor_exchange_bytes(np.full(1, comm.rank, "u1"), graph, n(0))
    assert arrived.payload[0] == (comm.rank - 1) % comm.size


def test_entries_that_a_sparse_sum_keeps(comm, n):
    sent = message.encode(np.arange(64, dtype="u4"), np.arange(64, dtype="f4"), 64)
    sums = np.empty((2, 64), "f4")
    for keep, out in zip((n(12), 12), sums, strict=True):
        sparse_allreduce(comm, sent, out, "reselect", keep=keep)
    np.testing.assert_array_equal(*sums)


@pytest.mark.parametrize("method", ["quantized", "topk", "gossip"])
def test_bits_of_an_averager(world, n, method):
    values = np.random.default_rng(world.rank).standard_normal(5000, np.float32)
    with Communicator(world, node_size=1) as comm:
        found, expected = (Averager(comm, method=method, bits=bits) for bits in (n(4), 4))
        for _ in range(3):
            np.testing.assert_array_equal(step_of(found, values), step_of(expected, values))
        np.testing.assert_equal(found.state_dict(), expected.state_dict())
