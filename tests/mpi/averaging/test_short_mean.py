"""The mean of short arrays takes one round between the nodes, beside the step's own."""

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.exchange import short_mean

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3, 4, 6)]

WORLD = MPI.COMM_WORLD


@pytest.fixture(scope="module", params=[1, 2, 4])
def comm(request):
    with Communicator(WORLD, node_size=request.param) as made:
        yield made


def values_of(rank, size):
    values = np.random.default_rng(rank).standard_normal(size)
    values[1:3] = (np.inf, np.nan)[: size - 1] if rank == 1 else 0
    return values


@pytest.mark.parametrize("size", [1, 16, 300, 10_000])
def test_all_ranks_get_the_same_exact_mean(comm, size):
    mean = short_mean.ShortMean(comm, size)
    expected = np.mean([values_of(rank, size) for rank in range(comm.size)], axis=0)
    for _ in range(2):
        mean.begin(values := values_of(comm.rank, size))()
        np.testing.assert_allclose(values, expected, atol=1e-15)
        assert len({*WORLD.allgather(values.tobytes())}) == 1


@pytest.mark.parametrize("method", ["quantized", "topk"])
def test_a_short_array_adds_one_message_to_each_node_and_no_allreduce(comm, method, monkeypatch):
    def post(transport, tag, sends, receives):
        posted.append([rank for rank, _ in sends])
        return plain(transport, tag, sends, receives)

    average, plain, posted = Averager(comm, method=method), short_mean.post, []
    monkeypatch.setattr(short_mean, "post", post)
    monkeypatch.setattr(Communicator, "iallreduce", None)
    gradient = np.random.default_rng(comm.rank).standard_normal(20_000, "f4")
    assert average([gradient, 2.0 * comm.rank])[1] == comm.size - 1
    leaders = set(WORLD.allgather(comm.node_ranks[0]))
    sends = comm.rank in leaders and len(leaders) > 1
    assert posted == [sorted(leaders - {comm.rank})] * sends
