"""An exception in a step ends the communicator only if it leaves the ranks out of step."""

import signal

import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, Topology, rank_errors, topology
from paropt_hpc.compress import Quantize, RandomK, TopK
from paropt_hpc.errors import RankFailed
from paropt_hpc.exchange import Dense, Sparse
from paropt_hpc.exchange.loss_scale import LossScale
from paropt_hpc.train import SGD, AllReduce, ChocoGossip, Gossip, LocalSGD, PushSum, Replica

pytestmark = pytest.mark.mpi(min_size=2)

N = 5000


class Overflow(Exception):
    pass


@pytest.fixture
def own(world):
    comm = Communicator(world, check=False, timeout=20)
    yield comm
    world.Barrier()
    comm.free()


class Trap:
    """Makes objects of subclasses, whose method raises once after `arm`."""

    calls_left = None

    def arm(self, after=0):
        self.calls_left = after

    def __call__(self, base, method, *arguments):
        def raising(instance, *given, **named):
            if self.calls_left is not None:
                self.calls_left -= 1
                if self.calls_left < 0:
                    self.calls_left = None
                    raise Overflow
            return getattr(base, method)(instance, *given, **named)

        return type("Own", (base,), {method: raising})(*arguments)

    def ring(self, size, method="neighbors"):
        edges = {(rank, (rank + by) % size) for rank in range(size) for by in (-1, 1)}
        return self(Topology, method, "ring", size, [sorted(edges)])


def stepping(strategy):
    replica = Replica(strategy, [w := np.zeros(N, "f4")])

    def step(gradient):
        replica.step([gradient])
        return w

    return step


def sparse(comm, compressor, check=False):
    (exchange := Sparse(comm, compressor)).start(N, np.dtype("f4"))
    return lambda gradient: exchange.finish(gradient, check=check) and gradient


BEFORE_SENDING = {
    "top-k": lambda comm, trap: sparse(comm, trap(TopK, "compress", 0.1)),
    "random-k": lambda comm, trap: sparse(comm, trap(RandomK, "take", 0.1)),
    "quantize": lambda comm, trap: sparse(
        comm, trap(Quantize, "next_seed" if comm.size > 2 else "compress", "sign")
    ),
    "optimizer": lambda comm, trap: stepping(
        Gossip(comm, trap(SGD, "update", 0.1), topology.ring(comm.size), plain=True)
    ),
    "neighbors": lambda comm, trap: stepping(
        Gossip(comm, SGD(0.1), trap.ring(comm.size), "combine-then-adapt")
    ),
    "degree": lambda comm, trap: Averager(
        comm, topology=trap.ring(comm.size, "max_degree"), mixing_momentum=0
    ),
    "choco": lambda comm, trap: stepping(
        ChocoGossip(comm, None, topology.ring(comm.size), trap(TopK, "encode", 0.5))
    ),
}
ON_ALL_RANKS = {
    "checked": lambda comm, trap: sparse(comm, trap(TopK, "compress", 0.1), check=True),
    "replica": lambda comm, trap: stepping(
        AllReduce(comm, SGD(0.1), Sparse(comm, trap(TopK, "compress", 0.1)))
    ),
    "put": lambda comm, trap: sparse(comm, trap(RandomK, "put", 0.1)),
    "loss scale": lambda comm, trap: stepping(
        AllReduce(comm, SGD(0.1), Dense(comm, "float16", loss_scale=trap(LossScale, "update")))
    ),
    "local": lambda comm, trap: stepping(
        LocalSGD(comm, SGD(0.1), Sparse(comm, trap(TopK, "compress", 0.1)), period=1)
    ),
    "tracked": lambda comm, trap: stepping(
        Gossip(comm, trap(SGD, "update", 0.1), topology.ring(comm.size))
    ),
    "push-sum": lambda comm, trap: stepping(PushSum(comm, SGD(0.1), trap.ring(comm.size))),
}


def gradient(comm, step):
    return np.random.default_rng([step, comm.rank]).random(N, "f4")


@pytest.mark.parametrize("way", BEFORE_SENDING)
def test_one_rank_may_repeat_a_step_that_has_sent_nothing(own, way):
    def train(fails):
        step = BEFORE_SENDING[way](own, trap := Trap())
        for number in range(3):
            if fails and number == 1:
                trap.arm()
                with pytest.raises(Overflow):
                    step(gradient(own, number))
            result = step(gradient(own, number))
        return result

    np.testing.assert_array_equal(train(own.rank == 1), train(False))


@pytest.mark.parametrize("way", [*BEFORE_SENDING, *ON_ALL_RANKS])
def test_all_ranks_may_skip_a_step(own, way):
    step = (BEFORE_SENDING | ON_ALL_RANKS)[way](own, trap := Trap())
    before = step(gradient(own, 0)).copy()
    trap.arm()
    with pytest.raises(Overflow):
        step(gradient(own, 1))
    after = step(gradient(own, 2))
    assert np.isfinite(after).all()
    assert way == "choco" or (after != before).any()
    assert own.allreduce(np.ones(1))[0] == own.size


@pytest.mark.parametrize("way", ["checked", "replica"])
def test_one_rank_that_raises_after_a_message_ends_the_others(own, monkeypatch, way):
    monkeypatch.setattr(rank_errors, "_PATIENCE", 0.05)
    step = ON_ALL_RANKS[way](own, trap := Trap())
    if own.rank == 1:
        trap.arm()
    with pytest.raises(Overflow if own.rank == 1 else RankFailed):
        step(gradient(own, 0))
    with pytest.raises(RuntimeError, match="has failed"):
        own.barrier()


def ring_with_names(number, frame):
    raise Overflow


def ring_without_names(*_):
    raise Overflow


@pytest.mark.parametrize("handler", [ring_with_names, ring_without_names])
def test_a_signal_amid_a_step_ends_the_communicator_on_all_ranks(own, monkeypatch, handler):
    average = Averager(own, bits=4)
    average(gradient(own, 0))
    monkeypatch.setattr(
        average._method.mean, "average_into", lambda *_: signal.raise_signal(signal.SIGUSR1)
    )
    before = signal.signal(signal.SIGUSR1, handler)
    with pytest.raises(Overflow):
        average(gradient(own, 1))
    signal.signal(signal.SIGUSR1, before)
    with pytest.raises(RuntimeError, match="has failed"):
        own.barrier()


def by_hand(comm, graph, w):
    return lambda step: comm.neighbor_exchange(w, graph, step)


def by_a_second_gossip(comm, graph, w):
    (second := Gossip(comm, None, graph)).start(w)
    return lambda step: second.step(w, np.zeros_like(w))


def mix_with_an_idle_rank(comm, graph, stand_in, idle_steps):
    replica = Replica(Gossip(comm, None, graph), [w := np.zeros(50)])
    idle, is_last = stand_in(comm, graph, w), comm.rank == comm.size - 1
    w += comm.rank
    for _ in range(4 if is_last else 7):
        replica.step()
        comm.neighbor_exchange(np.ones(1), topology.ring(comm.size))  # a statistic of the loop
    for step in range(4, 4 + idle_steps if is_last else 0):
        idle(step)
        comm.neighbor_exchange(np.ones(1), topology.ring(comm.size))
    replica.finish()
    return w


@pytest.mark.parametrize("name", ["ring", "one-peer-exponential"])
@pytest.mark.parametrize("stand_in", [by_hand, by_a_second_gossip])
def test_a_rank_without_batches_may_mix_in_another_way(own, caplog, name, stand_in):
    w = mix_with_an_idle_rank(own, topology.make(name, own.size), stand_in, 3)
    np.testing.assert_allclose(w, (own.size - 1) / 2)
    assert "has finished after" not in caplog.text


def test_a_rank_that_mixes_too_seldom_is_still_named(own):
    with pytest.raises(RankFailed, match="equally many steps"):
        mix_with_an_idle_rank(own, topology.ring(own.size), by_hand, 2)
