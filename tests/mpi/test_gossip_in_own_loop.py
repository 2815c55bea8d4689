"""Gossip through `Replica`, with bits and overlap, beside an optimizer of the loop's own."""

import numpy as np
import pytest

from paropt_hpc.comm import Communicator, topology
from paropt_hpc.compress import Quantize, RandomK, TopK
from paropt_hpc.errors import ConfigError, RankFailed
from paropt_hpc.exchange import FewBits
from paropt_hpc.train import (
    SGD,
    AllReduce,
    AsyncGossip,
    ChocoGossip,
    Gossip,
    LocalSGD,
    PushSum,
    Replica,
)

pytestmark = pytest.mark.mpi(min_size=2)

N = 5000
WAYS = {
    "plain": lambda comm, own: Gossip(comm, own, topology.torus(comm.size)),
    "bits": lambda comm, own: Gossip(comm, own, topology.star(comm.size), bits=4),
    "both": lambda comm, own: Gossip(comm, own, topology.ring(comm.size), bits=4, overlap=True),
    "momentum": lambda comm, own: Gossip(comm, own, topology.star(comm.size), mixing_momentum=0.9),
    "all": lambda comm, own: Gossip(
        comm, own, topology.ring(comm.size), bits=4, overlap=True, mixing_momentum=0.8
    ),
    "push": lambda comm, own: PushSum(comm, own, topology.star(comm.size)),
    "choco": lambda comm, own: ChocoGossip(comm, own, topology.ring(comm.size), TopK(0.5)),
    "local": lambda comm, own: LocalSGD(comm, own, period=2),
}


def noise(step, size):
    return np.random.default_rng(step).standard_normal((size, N))


@pytest.mark.medium
@pytest.mark.parametrize("way", WAYS)
def test_the_loop_updates_and_the_ranks_find_their_common_optimum(world, way):
    x = np.zeros(N, np.float32)
    replica = Replica(WAYS[way](world, None), [x])
    for _ in range(250):
        x -= 0.03 * (x - world.rank)
        replica.step()
    own = x.copy()
    replica.finish()
    np.testing.assert_allclose(own, (world.size - 1) / 2, atol=0.25)
    np.testing.assert_allclose(x, (world.size - 1) / 2, atol=0.01)


@pytest.mark.parametrize("way", sorted(set(WAYS) - {"choco"}))
def test_loaded_weights_are_kept(comm, way):
    x, zeros = np.zeros(N), np.frombuffer(bytes(8 * N))  # a gradient may be read-only
    replica = Replica(WAYS[way](comm, SGD(0.1)), [x])
    for step in range(6):
        if step == 3:
            x[:] = 7
        replica.step([zeros])
    np.testing.assert_allclose(x, 7)


@pytest.mark.medium
@pytest.mark.parametrize("name", ["ring", "star", "one-peer-exponential"])
def test_overlap_keeps_the_mean_and_is_stable_at_the_usual_rate(comm, name):
    x, optima = np.zeros(N), noise(0, comm.size)
    mask = np.array([-np.inf])
    replica = Replica(Gossip(comm, None, topology.make(name, comm.size), overlap=True), [x, mask])
    for step in range(150):
        if step == 144:  # whole periods before the end
            earlier = x.copy()
        x -= 1.0 * (x - optima[comm.rank])
        replica.step()
    last = x.copy()
    replica.finish()
    np.testing.assert_allclose(last, earlier, atol=1e-3)
    assert not np.allclose(last, optima[comm.rank])
    assert mask == -np.inf
    np.testing.assert_allclose(x, optima.mean(0), atol=1e-12)


def test_an_entry_of_the_list_may_be_replaced(comm):
    replica = Replica(Gossip(comm, None, topology.complete(comm.size)), params := [np.zeros(3)])
    params[0] = np.full(3, float(comm.rank))
    replica.step()
    np.testing.assert_allclose(params[0], (comm.size - 1) / 2)


def test_ranks_that_disagree_do_not_start(comm):
    with pytest.raises(ConfigError, match="overlap=True on rank 1"):
        Replica(Gossip(comm, None, topology.ring(comm.size), overlap=comm.rank == 1), [np.zeros(3)])


@pytest.mark.medium
@pytest.mark.parametrize("bits", [2, 3, 4, 8])
@pytest.mark.parametrize("overlap", [False, True])
def test_bits_keep_the_mean_and_reach_it(comm, bits, overlap):
    one = np.eye(comm.size)
    nearly_periodic = 0.1 * one + 0.45 * (np.roll(one, 1, 0) + np.roll(one, -1, 0))
    for graph in topology.exponential(comm.size), topology.from_matrices(nearly_periodic):
        replica = Replica(Gossip(comm, None, graph, bits=bits, overlap=overlap), [x := np.zeros(N)])
        x += noise(0, comm.size)[comm.rank]
        comm.traffic.reset()
        for _ in range(100):
            replica.step()
        np.testing.assert_allclose(x, noise(0, comm.size).mean(0), atol=1e-4)
        edges = len(graph.neighbors(comm.rank).targets)
        assert bits < 8 * comm.traffic.bytes_sent / (100 * edges * N) < bits + 0.4


@pytest.mark.parametrize("way", WAYS)
def test_a_replica_resumes_exactly(comm, way):
    def take(replica, x, steps):
        for step in steps:
            x += noise(step, comm.size)[comm.rank]
            replica.step()

    take(whole := Replica(WAYS[way](comm, None), [x := np.zeros(N)]), x, range(3))
    state, saved = whole.state_dict(), x.copy()
    take(whole, x, range(3, 6))
    resumed = Replica(WAYS[way](comm, None), [y := np.ones(N)])
    resumed.load_state_dict(state)
    y[:] = saved
    take(resumed, y, range(3, 6))
    assert np.array_equal(x, y)


@pytest.mark.parametrize("way", ["plain", "bits", "both", "momentum", "push", "choco"])
def test_later_steps_talk_to_neighbors_only(comm, way):
    replica, operations = Replica(WAYS[way](comm, None), [np.zeros(N)]), set()
    replica.step()
    comm.listen(lambda name, *_: operations.add(name.removesuffix("_bytes")))
    replica.step()
    assert operations == {"neighbor_exchange"}


@pytest.mark.parametrize("way", ["plain", "both", "async"])
def test_a_bad_gradient_on_one_rank_ends_all(world, way):
    def train():
        while True:
            replica.step([np.ones(N - (comm.rank == 1))])

    comm = Communicator(world, check=False)
    make = WAYS.get(way, lambda comm, own: AsyncGossip(comm, own, topology.ring(comm.size)))
    replica = Replica(make(comm, SGD(0.1)), [np.zeros(N)])
    replica.step([np.ones(N)])
    world.Barrier()
    with pytest.raises(ConfigError if comm.rank == 1 else RankFailed, match="must match"):
        train()
    comm.free()


def test_the_default_gamma_is_the_engines(comm):
    compressors = TopK(0.01), RandomK(0.1), Quantize("sign"), Quantize("int8")
    found = [ChocoGossip(comm, None, topology.ring(comm.size), one).gamma for one in compressors]
    assert found == [0.02, 0.05, 0.2, 0.4]


@pytest.mark.parametrize("bits", [1, 0.5, 0.25])
def test_few_bits_get_the_shapes(comm, bits):
    exchange = FewBits(comm, bits, start_steps=0)
    arrays = [np.zeros(shape) for shape in ((300, 200), (), (0, 3))]
    replica, rng = Replica(AllReduce(comm, exchange=exchange), arrays), np.random.default_rng(0)
    low_rank = np.outer(rng.standard_normal(300), rng.standard_normal(200))
    for _ in range(30):
        comm.traffic.reset()
        replica.step([mean := low_rank.copy(), *map(np.ones_like, arrays[1:])])
    assert np.linalg.norm(mean - low_rank) < 0.3 * np.linalg.norm(low_rank)
    assert 8 * comm.traffic.bytes_sent < 2 * bits * mean.size
