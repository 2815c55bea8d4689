"""Loops that would go wrong in silence get the right result, a warning or an error."""

import dataclasses
import threading
import time
from contextlib import nullcontext
from copy import deepcopy

import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, PushTopology, Topology, topology
from paropt_hpc.comm.gossip.neighbor_exchange import polling_thread
from paropt_hpc.compress import Quantize, TopK
from paropt_hpc.errors import ConfigError, DivergenceError, RankFailed
from paropt_hpc.exchange import Dense, Exchange, FewBits, Sparse
from paropt_hpc.train import SGD, Adam, AllReduce, ChocoGossip, Gossip, LocalSGD, PushSum, Replica

pytestmark = pytest.mark.mpi(min_size=2)

N = 5000
COPIES = [{"bits": 4}, {"overlap": True}, {"bits": 4, "overlap": True, "mixing_momentum": 0.8}]
EXACT = [{}, {"mixing_momentum": 0.9}]


def gossip(comm, **options):
    return Gossip(comm, None, topology.make("mesh", comm.size), **options)


def take(replica, steps):
    for _ in range(steps):
        replica.step()


def take_and_finish(replica, steps):
    take(replica, steps)
    replica.finish()


@pytest.fixture
def doomed(world):
    comm = Communicator(world, check=False, timeout=30)
    yield comm
    world.Barrier()
    comm.free()


@pytest.mark.parametrize("steps", [3, 60])
@pytest.mark.parametrize("changes", [False, True])
def test_parameters_that_no_rank_changes_get_one_warning(comm, caplog, steps, changes):
    replica = Replica(gossip(comm), [x := np.linspace(0, 1, 7, dtype="f4")])
    x += changes and comm.rank == 1
    take(replica, steps)
    warns = comm.rank == 0 and not changes
    assert caplog.text.count("in place") == (warns and steps == 60)
    replica.finish()
    assert caplog.text.count("in place") == warns


@pytest.mark.parametrize("options", [{}, {"overlap": True}])
@pytest.mark.parametrize("push", [False, True])
def test_weights_that_lose_the_mean_are_replaced(comm, caplog, options, push):
    others = range(1, comm.size)
    graph = Topology("out and in", comm.size, [[(0, i) for i in others], [(i, 0) for i in others]])
    strategy = Gossip(comm, None, PushTopology(graph) if push else graph, **options)
    replica = Replica(strategy, [x := np.zeros(3)])
    x += comm.rank
    take(replica, 80)
    np.testing.assert_allclose(x, (comm.size - 1) / 2, atol=1e-4)
    assert ("PushSum" in caplog.text) == (comm.rank == 0)


def test_directed_weights_that_keep_the_mean_stay(comm):
    for graph in topology.exponential(comm.size), PushTopology(topology.ring(comm.size)):
        assert Gossip(comm, None, graph).topology is graph


@pytest.mark.parametrize("options", COPIES)
@pytest.mark.parametrize("steps", [2, 20])
def test_a_nan_on_one_rank_raises_and_spares_the_others(doomed, options, steps):
    replica = Replica(gossip(doomed, **options), [x := np.zeros(N)])
    x[7] = np.nan if doomed.rank == 1 else 1
    with pytest.raises((DivergenceError, RankFailed), match="rank 1 has NaN or infinity in 1 "):
        (take_and_finish if steps == 2 else take)(replica, steps)
    assert np.isfinite(x).all() == (doomed.rank != 1)


@pytest.mark.parametrize("options", COPIES)
def test_masks_and_a_nan_that_is_undone_are_accepted(comm, options):
    replica = Replica(gossip(comm, **options), [x := np.r_[-np.inf, np.nan, np.zeros(N)]])
    x[2:4] = np.inf, np.nan if comm.rank else 0
    take(replica, 2)
    x[3] = 0
    take_and_finish(replica, 15)
    np.testing.assert_array_equal(x[:5], [-np.inf, np.nan, np.inf, 0, 0])


@pytest.mark.parametrize("options", COPIES)
def test_infinities_of_one_rank_only_get_a_warning(comm, caplog, options):
    replica = Replica(gossip(comm, **options), [x := np.zeros(N)])
    x[0] = -np.inf if comm.rank == 1 else 0
    take_and_finish(replica, 15)
    assert x[:2].tolist() == [-np.inf, 0]
    assert comm.rank or caplog.text.count("rank 1 has NaN or infinity") == 1


@pytest.mark.parametrize("steps", [(4, 3), (3, 6), (1, 0)])
@pytest.mark.parametrize("way", [*EXACT, *COPIES, PushSum, ChocoGossip])
def test_unequal_steps_are_named(doomed, way, steps):
    if isinstance(way, dict):
        strategy = gossip(doomed, **way)
    else:
        more = [TopK(0.5)] if way is ChocoGossip else []
        strategy = way(doomed, None, topology.ring(doomed.size), *more)
    replica = Replica(strategy, [np.zeros(N)])
    with pytest.raises(RankFailed, match=r"equally many steps.*AsyncGossip"):
        take_and_finish(replica, steps[doomed.rank > 0])


@pytest.mark.parametrize("way", [*EXACT, *COPIES, PushSum, ChocoGossip])
def test_a_step_that_raised_before_it_sent_may_be_repeated(comm, way):
    def train(fails):
        more, options = [TopK(0.5)] * (way is ChocoGossip), way if isinstance(way, dict) else {}
        kind = Gossip if isinstance(way, dict) else way
        strategy = kind(comm, SGD(0.3), topology.ring(comm.size), *more, **options)
        strategy.start(w := np.zeros(N, "f4"))
        for step in range(4):
            if fails and step == 2:
                with pytest.raises(ValueError, match=str(N + 1)):
                    strategy.step(w, np.ones(N + 1, "f4"))
            strategy.step(w, w - comm.rank)
        strategy.finish(w)
        return w

    np.testing.assert_allclose(train(comm.rank == 1), train(False), rtol=1e-5)


def test_gossip_with_adam_takes_a_wider_gradient(comm):
    strategy = Gossip(comm, Adam(0.1), topology.ring(comm.size))
    strategy.start(w := np.zeros(N, "f4"))
    for _ in range(10):
        strategy.step(w, np.ones(N))
    np.testing.assert_allclose(w, -1, rtol=0.01)


def ring_and_pair(size):
    ring = [(rank, (rank + by) % size) for rank in range(size) for by in (-1, 1)]
    return Topology("changing", size, [ring, [(0, 1), (1, 0)] if size > 2 else []])


def test_ranks_without_neighbors_may_leave_out_the_last_step(doomed, caplog):
    comm = doomed
    replica = Replica(Gossip(comm, None, ring_and_pair(comm.size)), [x := np.zeros(N)])
    x += comm.rank
    take(replica, 3)
    if comm.rank < min(2, comm.size - 1):
        time.sleep(0.3 * comm.rank)  # rank 0 waits, and hears that the last rank has finished
        replica.step()
    replica.finish()
    np.testing.assert_allclose(x, (comm.size - 1) / 2)
    assert comm.rank or "finished after 3 steps and rank 0 is at step 4" in caplog.text


@pytest.mark.parametrize("options", [{}, {"overlap": True}])
def test_a_missing_step_with_neighbors_is_named_on_a_changing_topology(doomed, options):
    replica = Replica(Gossip(doomed, None, ring_and_pair(doomed.size), **options), [np.zeros(N)])
    with pytest.raises(RankFailed, match="equally many steps"):
        take_and_finish(replica, 3 if doomed.rank == doomed.size - 1 else 5)


@pytest.mark.mpi(min_size=3)
def test_a_missing_step_is_named_on_a_subclass_of_topology(doomed):
    pairs = [[(rank - 1, rank), (rank, rank - 1)] for rank in range(1, doomed.size)]
    graph = type("Own", (Topology,), {})("pairs", doomed.size, pairs)
    replica = Replica(Gossip(doomed, None, graph), [np.zeros(N)])
    with pytest.raises(RankFailed, match="equally many steps"):
        take_and_finish(replica, len(pairs) - (doomed.rank == doomed.size - 1))


class Weighted(Exchange):
    share, calls = 0, 0

    def finish(self, gradient, *, check=False):
        gradient *= self.share
        self.comm.allreduce(gradient)
        self.calls += 1
        return True


class Delayed(Weighted):
    last = 0

    def finish(self, gradient, *, check=False):
        gradient[:], self.last = self.last, gradient.copy()
        return super().finish(gradient)


class WeightedDense(Dense):
    def send(self, gradient, bucket):
        gradient[bucket] *= self.share
        super().send(gradient, bucket)


@pytest.mark.parametrize("kind", [AllReduce, LocalSGD])
@pytest.mark.parametrize("make", [Weighted, Delayed, WeightedDense])
def test_what_a_loop_assigns_to_its_exchange_reaches_all_models(comm, kind, make):
    def train(*exchanges):
        models, options = (
            [np.zeros(n) for n in (8, 5, 6)],
            {"period": 1} if kind is LocalSGD else {},
        )
        pairs = zip(exchanges, models, strict=True)
        replicas = [Replica(kind(comm, SGD(0.1), one, **options), [x]) for one, x in pairs]
        for step, which in enumerate([2, 0, 1, 0, 0, 2, 1]):
            for one in exchanges:
                one.share = (step // 2 + comm.rank) / 8
            replicas[which].step([models[which] + which + 1])
        return np.concatenate(models)

    shared = make(comm)
    assert np.array_equal(train(shared, shared, shared), train(*map(make, [comm] * 3)))
    assert make is WeightedDense or shared.calls == 7


class Carrying(Weighted):
    share, residual = 1, None

    def start(self, n, dtype, xp=np):
        super().start(n, dtype, xp)
        self.residual, self.last = np.zeros((2, n))

    def finish(self, gradient, *, check=False):
        self.last += gradient
        self.residual += self.last
        gradient[:] = self.residual / self.comm.size
        return super().finish(gradient)


def test_a_model_keeps_its_state_while_later_owners_come_and_go(comm):
    first = Replica(AllReduce(comm, exchange=(shared := Carrying(comm))), [np.zeros(2)])
    for expected in 1, 3, 6:
        Replica(AllReduce(comm, exchange=shared), [np.zeros(2)]).step([np.full(2, 7.0)])
        shared.residual = np.zeros(2)
        first.step([gradient := np.ones(2)])
        np.testing.assert_allclose(gradient, expected)


def test_what_is_assigned_through_each_strategy_stays_apart(comm):
    shared = Weighted(comm)
    replicas = [Replica(AllReduce(comm, exchange=shared), [np.zeros(1)]) for _ in range(2)]
    for shares in (1, 2), (1, 3):
        replicas[0].strategy.exchange.share, replicas[1].strategy.exchange.share = shares
        for replica, share in zip(replicas, shares, strict=True):
            replica.step([gradient := np.ones(1)])
            assert gradient == share * comm.size


def test_a_strategy_need_not_be_hashable(comm):
    kind = dataclasses.dataclass(type("Compared", (AllReduce,), {}), init=False)
    Replica(kind(comm), [np.zeros(2)]).step([gradient := np.full(2, 2.0 * comm.rank)])
    assert gradient.tolist() == [comm.size - 1] * 2


def test_a_root_may_be_a_float(comm):
    own, whole = np.full(1, comm.rank), np.zeros(comm.size, int)
    comm.gather(own, whole, root=comm.size / 2)
    comm.scatter(whole + 1, own, root=comm.size / 2)
    comm.broadcast(own, root=comm.size / 2)
    assert own[0] == comm.size // 2 + 1


@pytest.mark.medium
@pytest.mark.parametrize(
    ("kind", "make"),
    [
        (AllReduce, lambda comm: TopK(0.05)),
        (AllReduce, lambda comm: Quantize("int8")),
        (AllReduce, Dense),
        (AllReduce, lambda comm: FewBits(comm, 2)),
        (AllReduce, lambda comm: FewBits(comm, 1, start_steps=0)),
        (LocalSGD, lambda comm: Sparse(comm, TopK(0.05))),
    ],
)
def test_one_exchange_for_two_models_works_like_two(comm, kind, make):
    def train(*parts):
        models, rng = [np.zeros((n, 100), "f4") for n in (90, 80)], np.random.default_rng(comm.rank)
        pairs = zip(parts, models, strict=True)
        replicas = [Replica(kind(comm, SGD(0.1), part), [x]) for part, x in pairs]
        for replica, x in 8 * list(zip(replicas, models, strict=True)):
            replica.step([rng.standard_normal(x.shape, "f4")])
            replica.load_state_dict(replica.state_dict())
        return np.concatenate(models)

    assert np.array_equal(train(one := make(comm), one), train(make(comm), make(comm)))


@pytest.mark.parametrize("momentum", [0, 0.9])
def test_one_momentum_for_two_models_is_refused(comm, momentum):
    optimizer = SGD(0.1, momentum)
    replicas = [Replica(AllReduce(comm, optimizer), [np.zeros(3)]) for _ in range(2)]
    with pytest.raises(ConfigError, match="one SGD") if momentum else nullcontext():
        for replica in 3 * replicas:
            replica.step([np.ones(3)])


def test_an_array_on_a_gpu_is_named(comm):
    class OnDevice:
        __cuda_array_interface__ = np.zeros(3).__array_interface__

    with pytest.raises(ConfigError, match="on a GPU"):
        Replica(AllReduce(comm), [OnDevice()])


def test_overlap_moves_data_without_a_new_thread(comm, monkeypatch):
    replica = Replica(gossip(comm, overlap=True), [x := np.zeros(100 * N)])
    monkeypatch.delattr(threading.Thread, "start")
    x += 1
    replica.step()
    polling_thread().start(lambda: None).result(timeout=30)
    assert all(copy.all() for copy in replica.strategy._Gossip__mixer._copies)


@pytest.mark.parametrize("options", [*EXACT, *COPIES])
@pytest.mark.parametrize("saved_at", [0, 3])
def test_ranks_that_start_apart_keep_their_mean_and_resume(comm, options, saved_at):
    def mix(average, vector, steps):
        for _ in range(steps):
            average(vector, out=vector)

    values = np.random.default_rng(0).standard_normal((comm.size, N))
    x, options = values[comm.rank].copy(), {"topology": "mesh", "mixing_momentum": 0} | options
    whole, resumed = (Averager(comm, like=x, **options) for _ in range(2))
    assert np.array_equal(x, values[comm.rank])
    mix(whole, x, saved_at)
    state, y = deepcopy(whole.state_dict()), x.copy()
    mix(whole, x, 4)
    resumed.load_state_dict(state)
    mix(resumed, y, 4)
    assert np.array_equal(x, y)
    whole.finish(x, out=x)
    np.testing.assert_allclose(x, values.mean(0), atol=1e-13)
