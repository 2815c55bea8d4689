"""Averaged parameters across a load of other weights, on nodes of one rank and on unequal ones."""

import pickle
from contextlib import closing
from functools import cache

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.exchange.delta.reducer import DeltaReducer
from paropt_hpc.exchange.delta.thresholds import Thresholds

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3, 4))]

WORLD = MPI.COMM_WORLD
SHAPES = (90, 64), (300,), (40, 25), (20,)
APART = tuple(range(WORLD.size))
UNEQUAL = 0, *[1] * (WORLD.size - 1)
each_method = pytest.mark.parametrize("method", ["quantized", "topk"])


@pytest.fixture(scope="module", params=sorted({APART, UNEQUAL}), ids=str)
def comm(request):
    with placed(WORLD, request.param[WORLD.rank]) as made:
        yield made


@cache
def drawn(*seed):
    rng = np.random.default_rng(seed)
    return [rng.standard_normal(shape) for shape in SHAPES]


def flat(arrays):
    return np.hstack([one.ravel() for one in arrays]).astype(np.float64)


class Loop:
    """Local SGD, which averages its parameters in place."""

    def __init__(self, comm, method="quantized", dtype="f4", order="C", rate=0.002):
        self.average = Averager(comm, method=method)
        self.weights = [one.astype(dtype, order) for one in drawn(0)]
        self.rate = rate
        self.rounds = 0

    def train(self):
        noises = drawn(2, WORLD.rank)
        for one, optimum, noise in zip(self.weights, drawn(1), noises, strict=True):
            one -= self.rate * (one - optimum + 0.1 * np.roll(noise, self.rounds))
        self.rounds += 1

    def run(self, rounds):
        for _ in range(rounds):
            self.train()
            self.average(self.weights, out=self.weights)
        return self

    def load(self, layers=(0, 1, 2, 3), factor=1, seed=1):
        for i in layers:
            self.weights[i][...] = factor * drawn(seed)[i]
        return self


def error_of(found, exact):
    """Return the largest relative error of a layer."""
    pairs = zip(found.weights, exact.weights, strict=True)
    return max(np.linalg.norm(flat([a]) - b.ravel()) / np.linalg.norm(flat([b])) for a, b in pairs)


def check_load(comm, method, rounds, load, **options):
    loops = [Loop(comm, one, **options).run(rounds) for one in (method, None)]
    for more in 1, 1, 8:
        for loop in loops:
            if loop.rounds == rounds:
                load(loop)
            loop.run(more)
        assert max(WORLD.allgather(error_of(*loops))) < 2e-3
        assert len(set(WORLD.allgather(flat(loops[0].weights).tobytes()))) == 1


@each_method
@pytest.mark.parametrize("rounds", [2, 7, pytest.param(70, marks=pytest.mark.medium)])
@pytest.mark.parametrize("layers", [(0, 1, 2, 3), (2,), (3,)], ids=str)
@pytest.mark.parametrize("factor", [1, 100, 0.01])
def test_loaded_weights_get_their_mean(comm, method, rounds, layers, factor):
    def load(loop):
        loop.rate *= min(factor, 1)
        loop.load(layers, factor)

    check_load(comm, method, rounds, load)


@each_method
@pytest.mark.parametrize("rank", sorted({0, WORLD.size - 1}))
@pytest.mark.parametrize("layers", [(0, 1, 2, 3), (2,)], ids=str)
def test_one_rank_loads(comm, method, rank, layers):
    check_load(comm, method, 12, lambda loop: WORLD.rank == rank and loop.load(layers))


@pytest.mark.parametrize("rounds", [1, 2, 4, 7, 8])
def test_a_load_soon_after_a_start_from_zero(comm, rounds):
    loops = [Loop(comm, method).load(factor=0).run(rounds).load() for method in ("quantized", None)]
    for more in 1, 5:
        assert error_of(*(loop.run(more) for loop in loops)) < 2e-3


def test_float64_in_fortran_order(comm):
    check_load(comm, "topk", 12, Loop.load, dtype="f8", order="F")


@pytest.mark.parametrize("n", [200_000, pytest.param(2_000_000, marks=pytest.mark.medium)])
def test_a_layer_of_a_flat_array(comm, n):
    weights = np.random.default_rng(0).standard_normal(n, np.float32)
    average = Averager(comm, method="quantized")
    for step in range(6):
        weights += np.float32(1e-3) * np.roll(weights, 1 + step + WORLD.rank)
        if step == 5:
            weights[-n // 200 :] = 20 * weights[: n // 200]
        exact = WORLD.allreduce(weights) / WORLD.size
        weights = average(weights)
    np.testing.assert_allclose(weights, exact, atol=1e-4)


@each_method
@pytest.mark.parametrize("first", [100_000, 200_300])
@pytest.mark.parametrize("factor", [1, 100, 0.01])
@pytest.mark.parametrize("samples", [None, 10 + 80 * WORLD.rank], ids=["equal", "unequal"])
def test_a_layer_between_the_samples_arrives(comm, method, first, factor, samples):
    """The watch misses such a jump, or notices it a call late."""
    rng, layer = np.random.default_rng(0), slice(first, first + 200)
    weights = rng.standard_normal(400_000, np.float32)
    noise = min(factor, 1) / 500 * np.random.default_rng([1, WORLD.rank]).normal(size=weights.size)
    pairs = [(Averager(comm, method=one), weights.copy()) for one in (method, None)]
    loaded = factor * rng.standard_normal(200)
    for step in range(20):
        for average, own in pairs:
            own[layer] = loaded if step == 12 else own[layer]
            own += np.roll(noise, 977 * step)
            average(own, out=own, samples=samples)
            if step == 13 and first == 100_000:
                average.load_state_dict(average.state_dict())
    (_, found), (_, exact) = pairs
    for at in layer, slice(first - 128, first), slice(layer.stop, layer.stop + 128):
        # Neighbors share a block with the layer, and an error is stored with three digits.
        limit = max(0.01 * np.linalg.norm(exact[at]), 5e-4 * np.linalg.norm(exact[layer]))
        assert np.linalg.norm(found[at] - exact[at]) < limit


@pytest.mark.parametrize("factor", [1, 0.03])
def test_a_frozen_layer_between_the_samples_arrives(comm, factor):
    """Entries that have been rounded to zero come back as zeros."""
    rng, average = np.random.default_rng(0), Averager(comm, method="quantized")
    weights, layer = rng.standard_normal(400_000, np.float32), slice(200_322, 200_522)
    loaded = factor * rng.standard_normal(200)
    for step in range(14):
        weights[layer] = loaded if step == 5 else weights[layer]
        average(weights, out=weights)
    assert np.linalg.norm(weights[layer] - loaded) < 0.01 * np.linalg.norm(loaded)


@pytest.mark.parametrize("rounds", [1, 2, 3])
def test_an_early_load_with_unequal_samples_gets_its_mean(comm, rounds):
    """Weights that began at zero are not steady yet, so only the ranks' agreement tells."""
    loop = Loop(comm).load(factor=0)
    for step in range(rounds + 1):
        (loop.load() if step == rounds else loop).train()
        given = flat(loop.weights)
        loop.average(loop.weights, out=loop.weights, samples=(samples := 10 + 80 * WORLD.rank))
    exact = WORLD.allreduce(samples * given) / WORLD.allreduce(samples)
    assert np.linalg.norm(flat(loop.weights) - exact) < 1e-3 * np.linalg.norm(exact)


@each_method
def test_a_state_of_version_1_without_a_watch_gets_one(comm, unwatched, method):
    old, exact = Loop(comm), Loop(comm, None).run(12)
    old.average = unwatched(method)
    state = old.run(12).average.state_dict() | {"averager": 1}
    old.average = Averager(comm, method=method)
    old.average.load_state_dict(state)
    assert error_of(*(one.run(5).load().run(1) for one in (old, exact))) < 2e-3


def test_changing_samples_and_an_idle_rank(comm):
    loops = [Loop(comm, method) for method in ("quantized", None)]
    for step in range(14):
        for loop in loops:
            if step == 11:
                loop.load(factor=30)
            loop.train()
            # No node is idle when copies start, in steps 0 and 12; the next test has that case.
            samples = (step + WORLD.rank) % 3 + (WORLD.rank % 3 == 0)
            loop.average(loop.weights, out=loop.weights, samples=samples)
        assert error_of(*loops) < 2e-3


def test_a_node_that_is_idle_after_a_jump_does_as_well_as_with_a_new_averager(comm):
    kept, renewed, exact = (Loop(comm, one).run(6) for one in ("quantized", "quantized", None))
    for loop in kept, renewed, exact:
        loop.load(factor=30).run(1)
    renewed.average = Averager(comm, method="quantized")
    for step in range(10):
        for loop in kept, renewed, exact:
            loop.train()
            is_idle = step == 0 and WORLD.rank == 0
            loop.average(loop.weights, out=loop.weights, samples=int(not is_idle))
        assert error_of(kept, exact) < 1.5 * error_of(renewed, exact)
    assert error_of(kept, exact) < 2e-3


def test_a_mask_stays_in_its_block(comm):
    loops = [Loop(comm, method) for method in ("quantized", None)]
    for loop in loops:
        loop.weights[0][0, 5] = np.nan
        loop.run(12).load(layers=[2]).run(2)
    found, exact = (flat(loop.weights) for loop in loops)
    assert np.isnan(found[5])
    assert np.linalg.norm(found[128:] - exact[128:]) < 2e-3 * np.linalg.norm(exact[128:])


@pytest.mark.parametrize("where", [0, 4], ids=["weights", "loss"])
@pytest.mark.parametrize("resumes", [False, True])
def test_a_diverged_round_leaves_no_trace(comm, where, resumes):
    clean, spoiled = Loop(comm), Loop(comm)
    for loop in clean, spoiled:
        loop.weights.append(np.ones(1, "f4"))
        for step in range(9):
            if step == 6 and loop is spoiled:
                bad = [1e4 * one for one in loop.weights]
                bad[where].flat[0] = np.inf
                assert not np.isfinite(flat(loop.average(bad))).all()
                if resumes:
                    loop.average.load_state_dict(loop.average.state_dict())
            loop.weights[0] *= 1.001
            loop.average(loop.weights, out=loop.weights)
    np.testing.assert_array_equal(flat(spoiled.weights), flat(clean.weights))


@each_method
def test_it_resumes_bitwise_around_a_jump(comm, method):
    plain, resumed = Loop(comm, method), Loop(comm, method)
    for step in range(9):
        state = pickle.dumps(resumed.average.state_dict())
        resumed.average = Averager(comm, method=method)
        resumed.average.load_state_dict(pickle.loads(state))
        for loop in plain, resumed:
            (loop.load() if step == 5 else loop).run(1)
        np.testing.assert_array_equal(flat(resumed.weights), flat(plain.weights))


def test_a_checkpoint_keeps_the_detector(comm, folder):
    plain, resumed = Loop(comm).run(5), Loop(comm).run(5)
    with closing(Checkpointer(folder, resumed.average)) as checkpointer:
        checkpointer.save([0])
    resumed.average = Averager(comm, method="quantized")
    with closing(Checkpointer(folder, resumed.average)) as checkpointer:
        checkpointer.restore([0])
    np.testing.assert_array_equal(*(flat(one.load().run(2).weights) for one in (plain, resumed)))


def traffic_of(comm, work):
    before = comm.traffic.bytes_sent, comm.traffic["allreduce"].calls, comm.traffic["swap"].calls
    result = work()
    after = comm.traffic.bytes_sent, comm.traffic["allreduce"].calls, comm.traffic["swap"].calls
    return result, np.subtract(after, before).tolist()


@pytest.fixture
def unwatched(comm, monkeypatch):
    """Return an `Averager` that does not watch for jumps."""
    start, rule = DeltaReducer.start, Thresholds()

    def start_without_detector(mean, *arguments):
        start(mean, *arguments)
        if mean.rule is rule:
            mean._jumps = None

    def make(method="quantized"):
        with monkeypatch.context() as patch:
            patch.setattr("paropt_hpc.averaging.methods.Thresholds", lambda: rule)
            return Averager(comm, method=method)

    monkeypatch.setattr(DeltaReducer, "start", start_without_detector)
    return make


@each_method
def test_ordinary_rounds_keep_their_bits_and_messages(comm, unwatched, method):
    new, old = Loop(comm, method, rate=0.05).run(1), Loop(comm, method, rate=0.05)
    old.average = unwatched(method)
    old.run(1)
    np.testing.assert_equal(
        *(traffic_of(comm, lambda one=one: flat(one.run(40).weights)) for one in (new, old))
    )


def test_spikes_of_unequal_gradients_keep_their_bits_for_one_vote(comm, unwatched):
    def run(average):
        factors = [100 if step % 10 == 9 else 1 for step in range(40)]
        return [flat(average([k * one for one in drawn(3, WORLD.rank)])) for k in factors]

    averagers = Averager(comm, method="quantized"), unwatched()
    for average in averagers:
        average(drawn(3, WORLD.rank))
    new, old = (traffic_of(comm, lambda one=one: run(one)) for one in averagers)
    np.testing.assert_array_equal(new[0], old[0])
    assert new[1][1:] == [old[1][1] + 2, old[1][2]]  # a vote has two short all-reduces


def hopping_source(average):
    optimum, place = (flat(drawn(seed)) for seed in (0, 1))
    curvature = np.geomspace(0.05, 1, place.size)
    for step in range(40):
        if step % 10 == 9:
            optimum[100 * step : 100 * step + 1000] += 10
        place -= 0.1 * average((curvature * (place - optimum)).astype("f4"))
    return place


def early_swings(average):
    return flat([average(factor * flat(drawn(0))) for factor in (1, 0.1, -0.8, -0.7, -0.1, 0.6)])


@pytest.mark.parametrize(("loop", "votes"), [(hopping_source, 2), (early_swings, 0)])
def test_gradients_that_agree_keep_their_bits(comm, unwatched, loop, votes):
    averagers = Averager(comm, method="quantized"), unwatched()
    new, old = (traffic_of(comm, lambda one=one: loop(one)) for one in averagers)
    np.testing.assert_array_equal(new[0], old[0])
    assert new[1][1:] == [old[1][1] + votes, old[1][2]]


@pytest.mark.parametrize("rate", [0.001, 0.03, 0.2])
@pytest.mark.parametrize(("frozen", "outer_rate"), [(0, 1), (3000, 1), (0, 0.1)])
def test_parameters_without_noise_load_again_and_again(comm, rate, frozen, outer_rate):
    average = Averager(comm, method="quantized")
    weights = flat(drawn(0)).astype("f4")
    optimum = flat(drawn(1)) + 0.1 * flat(drawn(2, WORLD.rank))
    for step in range(48):
        if step % 12 == 11:
            weights[: frozen or None] = 3 * np.roll(flat(drawn(3)), step)[: frozen or None]
        own = weights.copy()
        own[frozen:] -= rate * (weights - optimum)[frozen:]
        mean = average(own)
        weights = (1 - outer_rate) * weights + outer_rate * mean
        if step % 12 == 11:
            np.testing.assert_allclose(mean, WORLD.allreduce(own) / WORLD.size, atol=1e-3)
