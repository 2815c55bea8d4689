"""The stability of gossip with momentum on random graphs, with all ranks in one process."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paropt_hpc.comm import topology
from paropt_hpc.gossip.hierarchical import ShardGraph
from paropt_hpc.gossip.stable_weights import (
    default_momentum,
    exact_rule,
    mixing_rule,
    stable_factors,
)
from paropt_hpc.kernels import few_bits, gossip

BITS, MOMENTA = st.sampled_from([0, *few_bits.BITS]), st.floats(0.01, 0.99)


@st.composite
def graphs(draw, largest=12):
    size = draw(st.integers(2, largest))
    tree = [(i, draw(st.integers(0, i - 1))) for i in range(1, size)]
    more = draw(st.lists(st.tuples(*2 * [st.integers(0, size - 1)])))
    return topology.from_edges(size, tree + [(i, j) for i, j in more if i != j])


def mix(state, graph, rule, overlap, bits=0):
    """Take a step of all ranks by the kernels; `state` has parameters, copies and velocities."""
    x, copies, velocities = state
    message = np.empty(few_bits.nbytes(x.shape[1], bits or 8), "u1")

    def publish(i):
        options = {"velocity": velocities[i], "momentum": rule.momentum}
        gossip.publish(x[i], copies[i], rule.share, bits, message, **options)

    def pull(i):
        _, sources, _, weights = graph.neighbors(i)
        others = [(copies[j], None, rule.gain * w) for j, w in zip(sources, weights, strict=True)]
        gossip.pull(x[i], copies[i], 0, others, velocities[i], rule.retention)

    for phase in (pull, publish) if overlap else (publish, pull):
        for rank in range(graph.size):
            phase(rank)


def growth(graph, rule, overlap, rate, momentum, nesterov=False):
    """Return the spectral radius of a step of SGD on a quadratic of curvature 1."""
    step = np.eye(4 * graph.size)
    x, _, _, velocity = state = step.reshape(4, graph.size, -1)
    velocity[:] = momentum * velocity + x
    x -= rate * (x + momentum * velocity if nesterov else velocity)
    mix(state[:3], graph, rule, overlap)
    return abs(np.linalg.eigvals(step)).max()


@given(graphs(), BITS, MOMENTA, st.floats(0, 0.99), st.floats(1e-3, 0.999), st.booleans())
def test_sgd_is_stable_wherever_all_reduce_is(graph, bits, mixing, momentum, part, nesterov):
    limit = 2 * (1 + momentum) / (1 + 2 * momentum * nesterov)
    rule = mixing_rule(graph, bits, False, mixing)
    assert growth(graph, rule, False, part * limit, momentum, nesterov) < 1


@given(graphs(), BITS, MOMENTA, st.floats(0, 0.99), st.floats(1e-3, 1))
def test_overlap_is_stable_up_to_the_usual_rate(graph, bits, mixing, momentum, rate):
    assert growth(graph, mixing_rule(graph, bits, True, mixing), True, rate, momentum) < 1


@pytest.mark.parametrize(("name", "limit"), [("ring", 0.4), ("mesh", 0.267)])
def test_plain_gossip_has_the_documented_limit(name, limit):
    rule = mixing_rule(graph := topology.make(name, 16), 0, False, 0)
    below, above = (growth(graph, rule, False, part * limit, 0.9) for part in (0.98, 1.02))
    assert below < 1 < above


@pytest.mark.medium
@settings(max_examples=20, deadline=None)
@given(graphs(6), BITS, st.booleans())
def test_quantized_gossip_reaches_the_mean(graph, bits, overlap):
    state = np.zeros((3, graph.size, 256))
    state[0] = values = np.random.default_rng(0).standard_t(3, state[0].shape)
    rule = mixing_rule(graph, bits, overlap, default_momentum(graph, bits, overlap))
    for _ in range(400):
        mix(state, graph, rule, overlap, bits)
    assert abs(state[0] - values.mean(0)).max() < 1e-4


@given(graphs(), st.sampled_from([0, 3, 4]), st.booleans(), st.floats(0, 0.99), st.floats(0.01, 1))
def test_exact_diffusion_is_stable_up_to_the_usual_rate(graph, bits, overlap, momentum, rate):
    # The sum of the velocities never changes, which is an eigenvalue of 1.
    assert growth(graph, exact_rule(graph, bits, overlap), overlap, rate, momentum) < 1 + 1e-6


@pytest.mark.parametrize("name", ["ring", "mesh", "hypercube"])
def test_exact_diffusion_in_4_bits_reaches_the_optimum_of_unequal_data(name):
    graph, state = topology.make(name, 8), np.zeros((3, 8, 256))
    curvatures, optima = np.random.default_rng(0).uniform(1, 4, (2, 8, 256))
    rule = exact_rule(graph, 4, False)
    for _ in range(120):
        state[0] -= 0.2 * curvatures * (state[0] - optima)
        mix(state, graph, rule, False, 4)
    assert rule.retention < 1
    assert abs(state[0] - np.average(optima, 0, curvatures)).max() < 1e-6


@pytest.mark.parametrize(("momentum", "part"), [(0, 0.99), (0.9, 0.38)])
def test_exact_diffusion_has_the_documented_limit(momentum, part):
    rule = exact_rule(graph := topology.make("mesh", 16), 0, False)
    assert growth(graph, rule, False, part * 2 * (1 + momentum), momentum) < 1 + 1e-6


def test_exact_diffusion_on_a_complete_graph_is_the_mean():
    assert exact_rule(topology.complete(5), 4, False) == pytest.approx((1, 1, 1, 0.95))


def test_exact_diffusion_gives_two_unequal_nodes_their_weighted_mean():
    gain = exact_rule(topology.complete(2), 4, False, [9, 1]).gain
    assert gain * 0.5 == pytest.approx(0.9)


@given(graphs(6), st.lists(st.integers(1, 9), min_size=6, max_size=6))
def test_a_node_weakens_only_its_own_edges(graph, sizes):
    sizes = np.array(sizes[: graph.size])
    nodes = [one.tolist() for one in np.split(np.arange(sizes.sum()), sizes.cumsum()[:-1])]
    of_ranks, found = ShardGraph(graph, nodes, pairwise=True), np.zeros((graph.size, graph.size))
    for node, ranks in enumerate(nodes):
        _, _, found[node, node], weights = of_ranks.neighbors(ranks[0])
        found[node, list(graph.neighbors(node).sources)] = weights
    given = topology.mixing_matrix(graph)
    unchanged = (sizes[:, None] <= sizes) & ~np.eye(graph.size, dtype=bool)
    np.testing.assert_array_equal(found[unchanged], given[unchanged])
    np.testing.assert_allclose(found.sum(1), 1)
    np.testing.assert_allclose(sizes @ found, sizes)  # the mean over the ranks is kept
    assert np.linalg.eigvals(found).real.min() >= np.linalg.eigvalsh(given)[0] - 1e-9


def test_directed_and_changing_graphs_get_no_momentum():
    pairs = topology.Topology("pairs", 3, [[(0, 1), (1, 0)], [(1, 2), (2, 1)]])
    for graph in topology.exponential(8), topology.one_peer_exponential(8), pairs:
        assert default_momentum(graph, None, False) == 0


@pytest.mark.parametrize("size", [16, 600])
def test_an_even_ring_is_scaled_by_three_quarters(size):
    assert mixing_rule(topology.ring(size), 4, False, 0.9).gain == pytest.approx(0.75)


def test_late_copies_damp_the_fastest_oscillation_of_a_ring():
    gain, share = stable_factors(topology.ring(6), 4, overlap=True)
    largest_eigenvalue = 4 / 3  # of I - W, for weights of a third
    assert gain * largest_eigenvalue * share / (2 - share) == pytest.approx(0.9)
