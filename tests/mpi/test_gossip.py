"""Gossip strategies against a simulation of all ranks in one process."""

from copy import deepcopy

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc.comm import Communicator, PushTopology, topology
from paropt_hpc.compress import TopK
from paropt_hpc.errors import ConfigError
from paropt_hpc.train import (
    SGD,
    Adam,
    AllReduce,
    ChocoGossip,
    Config,
    Gossip,
    LocalSGD,
    PushSum,
    train,
)
from paropt_hpc.train.build import build_strategy

pytestmark = pytest.mark.mpi

N, STEPS, LR = 4096, 8, 0.1  # large enough to be compressed


def gradient_of(rank, params, step):
    """Return the gradient of a quadratic function, which has another minimum on every rank."""
    centre = np.random.default_rng([rank, 1]).standard_normal(N)
    noise = np.random.default_rng([rank, step, 2]).standard_normal(N)
    return params - centre + 0.1 * noise


def start_of(rank):
    return np.random.default_rng(rank).standard_normal(N)


def run(strategy, comm, steps=STEPS):
    """Start all ranks from rank 0's parameters and return this rank's after some steps."""
    params = start_of(0)
    strategy.start(params)
    for step in range(steps):
        strategy.step(params, gradient_of(comm.rank, params, step))
    return params


def matrices(graph):
    return [weights(graph, step) for step in range(STEPS)]


def weights(graph, step):
    matrix = np.zeros((graph.size, graph.size))
    for rank in range(graph.size):
        row = graph.neighbors(rank, step)
        matrix[rank, rank] = row.own_weight
        matrix[rank, list(row.sources)] = row.weights
    return matrix


def simulated(size, one_step):
    """All ranks' parameters, shape (size, N), after steps of one_step(x, gradients, step)."""
    x = np.tile(start_of(0), (size, 1))
    for step in range(STEPS):
        x = one_step(x, step)
    return x


def gradients_at(x, step):
    return np.stack([gradient_of(rank, x[rank], step) for rank in range(len(x))])


def graphs(size):
    names = ["ring", "complete", "star", "exponential", "one-peer-exponential"]
    return [topology.make(name, size) for name in names]


def close(params, expected):
    return np.allclose(params, expected, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("order", ["adapt-then-combine", "combine-then-adapt"])
def test_gossip_follows_its_formula(comm, order):
    for graph in graphs(comm.size):
        mixing = matrices(graph)

        def one_step(x, step, mixing=mixing):
            change = LR * gradients_at(x, step)
            if order == "adapt-then-combine":
                return mixing[step] @ (x - change)
            return mixing[step] @ x - change

        params = run(Gossip(comm, SGD(LR), graph, order, plain=True), comm)
        assert close(params, simulated(comm.size, one_step)[comm.rank]), graph


def test_gradient_tracking_follows_its_formula(comm):
    for graph in graphs(comm.size):
        mixing = matrices(graph)
        last, tracked = np.zeros((comm.size, N)), None

        def one_step(x, step, mixing=mixing):
            nonlocal last, tracked
            gradients = gradients_at(x, step)
            tracked = gradients if tracked is None else mixing[step] @ tracked + gradients - last
            last = gradients
            return mixing[step] @ (x - LR * tracked)

        params = run(Gossip(comm, SGD(LR), graph, tracking=True), comm)
        assert close(params, simulated(comm.size, one_step)[comm.rank]), graph


def directed(size):
    """A ring with one shortcut: its row weights would not keep the mean."""
    edges = [(rank, (rank + 1) % size) for rank in range(size)] if size > 1 else []
    return topology.from_edges(size, [*edges, *([(0, 2)] if size > 2 else [])], directed=True)


@pytest.mark.parametrize("decay", [0.0, 0.3])
def test_push_sum_follows_its_formula(comm, decay):
    for graph in [directed(comm.size), *graphs(comm.size)]:
        mixing = matrices(PushTopology(graph))
        for matrix in mixing:
            assert np.allclose(matrix.sum(axis=0), 1)
        biased, weight = np.tile(start_of(0), (comm.size, 1)), np.ones((comm.size, 1))

        def one_step(x, step, mixing=mixing):
            nonlocal biased, weight
            # The parameters that decay are those that the gradients are taken at.
            biased = mixing[step] @ (biased - LR * (gradients_at(x, step) + decay * x))
            weight = mixing[step] @ weight
            return biased / weight

        params = run(PushSum(comm, SGD(LR, weight_decay=decay), graph), comm)
        assert close(params, simulated(comm.size, one_step)[comm.rank]), graph


def largest(vector, k):
    kept = np.argsort(-np.abs(vector), kind="stable")[:k]
    out = np.zeros_like(vector)
    out[kept] = vector[kept]
    return out


def test_compressed_gossip_follows_its_formula(comm):
    graph, k, gamma = topology.ring(comm.size), 1024, 0.5
    mixing = weights(graph, 0)
    estimates = np.tile(start_of(0), (comm.size, 1))

    def one_step(x, step):
        nonlocal estimates
        x = x - LR * gradients_at(x, step)
        estimates = estimates + np.stack([largest(row, k) for row in x - estimates])
        return x + gamma * (mixing @ estimates - estimates)

    strategy = ChocoGossip(comm, SGD(LR), graph, TopK(k / N), gamma)
    assert close(run(strategy, comm), simulated(comm.size, one_step)[comm.rank])


def test_few_parameters_are_mixed_uncompressed(comm, monkeypatch):
    monkeypatch.setitem(globals(), "N", 30)
    graph = topology.ring(comm.size)
    choco = ChocoGossip(comm, SGD(LR), graph, TopK(0.1))
    assert np.array_equal(run(choco, comm), run(Gossip(comm, SGD(LR), graph, plain=True), comm))
    assert choco.sent_whole


def test_compressed_gossip_resumes_from_the_state_of_one_rank(comm):
    """All ranks know the parameters of all, so without a gradient nothing changes."""
    with Communicator(MPI.COMM_SELF) as alone:
        single = VARIANTS["choco"](alone)
        params = run(single, alone)
        state = {"params": params, "strategy": single.state_dict()}
    strategy, before = VARIANTS["choco"](comm), params.copy()
    strategy.start(params)
    strategy.load_state_dict(strategy.reshard([state], comm.rank, comm.size)["strategy"])
    strategy.step(params, np.zeros(N))
    assert np.allclose(params, before)


def test_gossip_on_a_complete_graph_is_all_reduce(comm):
    graph = topology.complete(comm.size)
    params = run(Gossip(comm, SGD(LR), graph, plain=True), comm)
    # All-reduce, too, applies the mean of gradients at equal parameters.
    assert np.allclose(params, run(AllReduce(comm, SGD(LR)), comm), rtol=1e-10)


def test_the_consensus_distance_falls_at_the_rate_of_the_spectral_gap(comm):
    for graph in graphs(comm.size):
        strategy = Gossip(comm, SGD(0.1), graph, plain=True)
        strategy.start(np.zeros(N))
        params = start_of(comm.rank)
        before = strategy.metrics(params)["consensus_distance"]
        for _ in range(graph.period):
            strategy.step(params, np.zeros(N))
        after = strategy.metrics(params)["consensus_distance"]
        bound = 1 - topology.spectral_gap(topology.period_matrix(graph))
        assert after <= bound * before + 1e-9, graph
        if comm.size > 1 and bound < 1e-9:
            assert before > 0.1


def test_tracking_finds_the_common_optimum_and_plain_gossip_does_not(comm):
    """Without noise, on a star, at a fixed learning rate, with distant optima of the ranks."""

    def distance(strategy):
        params = np.zeros(N)
        strategy.start(params)
        for _ in range(400):
            strategy.step(params, params - 10 * start_of(comm.rank))
        optimum = np.mean([10 * start_of(rank) for rank in range(comm.size)], axis=0)
        return comm.gather_scalars(np.abs(params - optimum).max()).max()

    graph = topology.star(comm.size)
    assert distance(Gossip(comm, SGD(0.2), graph, tracking=True)) < 1e-6
    assert distance(Gossip(comm, SGD(0.2), graph)) < 1e-6
    if comm.size > 2:
        assert distance(Gossip(comm, SGD(0.2), graph, plain=True)) > 1e-2


VARIANTS = {
    "default": lambda comm: Gossip(comm, SGD(LR), topology.ring(comm.size), bits=4),
    "plain": lambda comm: Gossip(comm, SGD(LR, 0.9), topology.ring(comm.size), plain=True),
    "combine first": lambda comm: Gossip(
        comm, SGD(LR), topology.one_peer_exponential(comm.size), "combine-then-adapt"
    ),
    "tracking": lambda comm: Gossip(comm, SGD(LR), topology.ring(comm.size), tracking=True),
    "overlap": lambda comm: Gossip(
        comm, SGD(LR), topology.one_peer_exponential(comm.size), overlap=True
    ),
    "push": lambda comm: PushSum(comm, SGD(LR), directed(comm.size)),
    "choco": lambda comm: ChocoGossip(comm, SGD(LR), topology.ring(comm.size), TopK(0.2)),
}


@pytest.mark.parametrize("name", sorted(set(VARIANTS) - {"tracking"}))
def test_one_rank_is_plain_sgd_to_the_bit(name):
    with Communicator(MPI.COMM_SELF) as alone:
        params = run(VARIANTS[name](alone), alone)
    sgd, expected = SGD(LR, 0.9 if name == "plain" else 0.0), start_of(0)
    for step in range(STEPS):
        sgd.update(expected, gradient_of(0, expected, step))
    assert np.array_equal(params, expected)


def test_tracking_on_one_rank_is_plain_sgd_up_to_rounding():
    with Communicator(MPI.COMM_SELF) as alone:
        params = run(VARIANTS["tracking"](alone), alone)
        assert close(params, run(AllReduce(alone, SGD(LR)), alone))


@pytest.mark.parametrize("name", VARIANTS)
def test_all_ranks_end_with_the_mean(comm, name):
    strategy = VARIANTS[name](comm)
    params = run(strategy, comm)
    mean = strategy.consensus(params)
    strategy.finish(params)
    assert np.allclose(params, mean)
    copies = comm.allgather_bytes(params.view(np.uint8))
    assert all(np.array_equal(copy, copies[0]) for copy in copies)


@pytest.mark.parametrize("name", VARIANTS)
def test_resumes_exactly_from_a_saved_state(comm, name):
    whole = VARIANTS[name](comm)
    params = run(whole, comm, 5)
    resumed, copy = VARIANTS[name](comm), start_of(0)
    resumed.start(copy)
    resumed.load_state_dict(whole.state_dict())
    copy[:] = params
    for step in range(5, 12):
        whole.step(params, gradient_of(comm.rank, params, step))
        resumed.step(copy, gradient_of(comm.rank, copy, step))
    assert np.array_equal(params, copy)


def test_gossip_is_plain_only_where_it_cannot_track(comm):
    ring = topology.ring(comm.size)
    assert not Gossip(comm, SGD(LR), ring).plain
    for optimizer, options in (None, {}), (SGD(LR), {"order": "combine-then-adapt"}):
        assert Gossip(comm, optimizer, ring, **options).plain
        with pytest.raises(ConfigError, match="leave out plain=False"):
            Gossip(comm, optimizer, ring, **options, plain=False)


@pytest.mark.mpi(min_size=2)
def test_only_plain_gossip_takes_another_topology(comm):
    params = run(strategy := VARIANTS["default"](comm), comm, 1)
    strategy.topology = topology.star(comm.size)
    with pytest.raises(ConfigError, match="pass plain=True"):
        strategy.step(params, np.zeros(N))


def test_overlap_with_tracking_is_refused(comm, folder):
    sections = {"strategy": {"name": "gossip", "overlap": True, "tracking": True}}
    with pytest.raises(ConfigError, match=r"strategy\.tracking .* overlap"):
        train(Config.model_validate(sections | {"run": {"dir": str(folder / "run")}}), comm)


WITH_OFFSETS = {
    "local": lambda comm: LocalSGD(comm, Adam(0.02), period=4),
    "push": lambda comm: PushSum(comm, Adam(0.02), directed(comm.size)),
    "choco": lambda comm: ChocoGossip(comm, Adam(0.02), topology.ring(comm.size), TopK(0.2)),
}
WITH_ADAM = WITH_OFFSETS | {
    "gossip": lambda comm: Gossip(comm, Adam(0.02), topology.ring(comm.size), bits=4)
}


def descend(strategy, params, steps, source):
    """Take steps on a noisy parabola, whose curvature and optimum grow with `source`."""
    for step in steps:
        noise = np.random.default_rng([strategy.comm.rank, step]).normal(size=N)
        strategy.step(params, (1 + 3 * source) * (params - source) + noise)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", WITH_ADAM)
def test_adam_finds_the_common_optimum_of_unequally_curved_losses(comm, name):
    strategy, params, optima = WITH_ADAM[name](comm), np.zeros(N), np.arange(comm.size)
    strategy.start(params)
    descend(strategy, params, range(400), comm.rank)
    strategy.finish(params)
    assert params.mean() == pytest.approx(np.average(optima, weights=1 + 3 * optima), abs=0.03)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", WITH_OFFSETS)
def test_equal_shards_get_no_offsets_and_few_exact_means(comm, name):
    strategy, params = WITH_OFFSETS[name](comm), np.zeros(N)
    strategy.start(params)
    descend(strategy, params, range(130), 0)
    offsets = strategy.state_dict()["offsets"]
    assert not offsets["is used"]
    assert offsets["window"] >= 64


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", WITH_OFFSETS)
def test_offsets_resume_exactly_and_begin_anew_from_a_state_without_them(comm, name):
    whole, params = WITH_OFFSETS[name](comm), np.zeros(N)
    whole.start(params)
    descend(whole, params, range(14), comm.rank)
    saved, first = deepcopy(whole.state_dict()), params.copy()
    descend(whole, params, range(14, 30), comm.rank)

    def continued(state):
        strategy, own = WITH_OFFSETS[name](comm), np.zeros(N)
        strategy.start(own)
        strategy.load_state_dict(state)
        own[:] = first
        descend(strategy, own, range(14, 30), comm.rank)
        assert strategy.state_dict()["offsets"]["is used"]
        return own

    assert np.array_equal(continued(saved), params)
    of_other_ranks = saved.pop("offsets") | {"ranks": comm.size + 1}
    assert np.array_equal(continued(saved | {"offsets": of_other_ranks}), continued(saved))


@pytest.mark.parametrize("name", ["localsgd", "push-sum"])
def test_the_engine_shuffles_and_so_keeps_no_offsets(comm, name):
    sections = {"strategy": {"name": name}, "train": {"optimizer": "adam", "lr": 0.1}}
    strategy = build_strategy(Config.model_validate(sections), comm, [slice(0, N)], 10)
    strategy.start(np.zeros(N))
    assert "offsets" not in strategy.state_dict()


@pytest.mark.parametrize(
    ("before", "after"),
    [({"bits": 4}, {}), ({"bits": 4, "overlap": True}, {"bits": 8}), ({"tracking": True}, {})],
)
def test_gossip_continues_the_state_of_other_options(comm, before, after):
    old, new = (Gossip(comm, SGD(0.1), topology.ring(comm.size), **one) for one in (before, after))
    old.start(params := np.zeros(N))
    descend(old, params, range(35), 1)
    old.finish(params)
    new.start(params)
    new.load_state_dict(old.state_dict())
    descend(new, params, range(35, 45), 1)
    assert params.mean() == pytest.approx(1, abs=0.02)
    assert "last" not in new.state_dict()


def test_a_mixing_momentum_of_zero_is_kept(comm):
    ring = topology.ring(comm.size)
    options = {}, {"mixing_momentum": 0}, {"plain": True}
    assert [Gossip(comm, SGD(LR), ring, **one).mixing_momentum for one in options] == [0.7, 0, 0]


def test_errors(comm):
    with pytest.raises(ConfigError, match="topology must be one of"):
        Gossip(comm, SGD(LR), topology.ring(comm.size + 1))
    with pytest.raises(ConfigError, match="order must be one of"):
        Gossip(comm, SGD(LR), topology.ring(comm.size), "backwards")
    with pytest.raises(ConfigError, match="topology that stays the same"):
        ChocoGossip(comm, SGD(LR), Changing(comm.size), TopK(0.1))


class Changing(topology.Topology):
    """A ring whose schedule has two steps."""

    def __init__(self, size):
        edges = [(rank, (rank + 1) % size) for rank in range(size)] if size > 1 else []
        super().__init__("changing", size, [edges, edges])


@pytest.mark.medium
@pytest.mark.parametrize(
    "strategy",
    [
        {"name": "gossip", "topology": "ring"},
        {"name": "gossip", "topology": "one-peer-exponential", "order": "combine-then-adapt"},
        {"name": "push-sum", "topology": "exponential"},
        {"name": "gossip", "bits": 4, "overlap": True},
        {"name": "choco"},
    ],
)
def test_every_variant_learns(comm, strategy, folder):
    sections = {
        "train": {"epochs": 8, "batch": 48, "lr": 0.05},
        "model": {"hidden": [64]},
        "strategy": strategy,
        "run": {"dir": str(folder / "run")},
    }
    if strategy["name"] == "choco":
        sections["compress"] = {"method": "topk", "density": 0.1}
    summary = train(Config.model_validate(sections), comm)
    assert summary.test_accuracy > 0.9
    if comm.rank == 0:
        assert "consensus_distance" in (folder / "run" / "metrics.jsonl").read_text()


@pytest.mark.parametrize("name", ["gossip", "push-sum", "async-gossip"])
def test_each_rank_clips_its_own_gradient(comm, name):
    settings = {"strategy": {"name": name}, "train": {"clip_norm": 0.5}}
    strategy = build_strategy(Config.model_validate(settings), comm, [slice(0, N)], 1)
    seen, params = [], start_of(0)
    strategy.optimizer.update = lambda _, gradient: seen.append(gradient.copy())
    strategy.start(params)
    for factor in 1e-4, 1:
        strategy.step(params, factor * start_of(comm.rank))
    strategy.finish(params)
    own = start_of(comm.rank)
    assert np.allclose(seen, [1e-4 * own, 0.5 * own / np.linalg.norm(own)])
