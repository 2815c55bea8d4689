"""Hierarchical gossip: nodes are averaged exactly, and the graph joins them."""

import copy
import pickle

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs.checkpoint import flatten
from paropt_hpc.train import SGD, AdamW, Gossip

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.ranks(2, 3, gate=(4,)),
    pytest.mark.sanitized,
]

RANK, SIZE, N = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size, 5003
LAYOUTS = {
    "pairs": np.arange(SIZE) // 2,
    "round-robin": np.arange(SIZE) % 3,
    "unequal": np.minimum(np.arange(SIZE), 1),
    "one node": np.zeros(SIZE, int),
}
OPTIONS = [
    {"topology": "mesh"},
    {"topology": "ring", "mixing_momentum": 0},
    {"topology": "hypercube", "bits": 4},
    {"topology": "ring", "bits": 2, "overlap": True},
    {"topology": "exponential", "bits": 8},
    {"topology": "one-peer-exponential"},
    {"topology": "one-peer-exponential", "overlap": True},
]
every_layout = pytest.mark.parametrize("layout", LAYOUTS)
every_option = pytest.mark.parametrize("options", OPTIONS, ids=str)


def on(layout, **options):
    return placed(MPI.COMM_WORLD, LAYOUTS[layout][RANK], **options)


def rows(seed=0, n=N):
    return np.random.default_rng(seed).standard_normal((SIZE, n))


def gathered(vector):
    return np.array(MPI.COMM_WORLD.allgather(vector))


def is_equal_in_nodes(layout, vector):
    nodes, found = LAYOUTS[layout].tolist(), gathered(vector)
    return (found == found[[nodes.index(node) for node in nodes]]).all()


@every_layout
@pytest.mark.parametrize("way", [{}, {"check": True}, {"backend": "reference"}], ids=str)
@pytest.mark.parametrize("n", [1, N])
def test_a_step_multiplies_the_means_of_the_nodes_by_a_directed_matrix(layout, way, n):
    nodes = LAYOUTS[layout]
    sizes, eye = np.bincount(nodes), np.eye(nodes.max() + 1)
    matrix = 0.7 * eye + 0.3 * np.roll(eye, 1, axis=0)
    with on(layout, **way) as comm:
        found = Averager(comm, topology=matrix, mixing_momentum=0, hierarchical=True)(
            rows(n=n)[RANK]
        )
    means = eye[nodes].T @ rows(n=n) / sizes[:, None]
    expected = means + sizes.min() / sizes[:, None] * (matrix @ means - means)
    np.testing.assert_allclose(gathered(found), expected[nodes], atol=1e-14)


@pytest.mark.medium
@every_layout
@every_option
def test_the_ranks_keep_their_mean_and_reach_it(layout, options):
    with on(layout) as comm:
        gossip, x = Averager(comm, hierarchical=True, **options), rows()[RANK]
        for _ in range(60):
            gossip(x, out=x)
        last = gossip.finish(x)
    assert is_equal_in_nodes(layout, x)
    np.testing.assert_allclose(last, rows().mean(0), atol=1e-12)
    assert np.abs(gathered(x) - last).max() < 0.05


def test_a_node_has_the_traffic_and_the_state_of_one_rank(world):
    def cost(comm, **options):
        gossip = Averager(comm, topology="ring", bits=4, **options)
        gossip(x := np.ones(64 * 1024, "f4"))
        comm.traffic.reset()
        gossip(x)
        arrays = flatten(gossip.state_dict()["state"]).values()
        return np.array([comm.traffic.bytes_sent, sum(getattr(a, "nbytes", 0) for a in arrays)])

    with placed(world, RANK % 2) as comm, comm.split(RANK // 2) as pair:
        by_nodes, alone = world.allreduce(cost(comm, hierarchical=True)), world.bcast(cost(pair))
    assert by_nodes.tolist() == (2 * alone).tolist()
    assert alone.all()


@pytest.mark.medium
@every_option
@pytest.mark.parametrize("later", LAYOUTS)
def test_resuming_is_bitwise_or_keeps_the_mean(options, later):
    def steps(gossip, x, seeds):
        for seed in seeds:
            x = gossip(x + rows(seed)[RANK])
        return x

    with on("unequal") as comm:
        gossip = Averager(comm, hierarchical=True, **options)
        x, state = steps(gossip, 0, range(3)), pickle.dumps(gossip.state_dict())
        expected = steps(gossip, x, range(3, 6))
    with on(later) as comm:
        (gossip := Averager(comm, hierarchical=True, **options)).load_state_dict(
            pickle.loads(state)
        )
        found = steps(gossip, x, range(3, 6))
    assert is_equal_in_nodes(later, found)
    np.testing.assert_allclose(gathered(found).mean(0), gathered(expected).mean(0), atol=1e-12)
    assert later != "unequal" or found.tobytes() == expected.tobytes()


def strategy(comm, optimizer, **options):
    made = Gossip(
        comm, optimizer, topology.ring(comm.shape.nodes), hierarchical=True, plain=True, **options
    )
    made.start(np.zeros(N))
    return made


def test_a_node_averages_its_gradients_by_their_samples():
    expected, x = np.zeros((2, N))
    AdamW(0.1).update(expected, np.average(rows(), 0, range(SIZE)))
    with on("one node") as comm:
        gradient = rows()[RANK] if RANK else np.full(N, np.nan)
        strategy(comm, AdamW(0.1)).step(x, gradient, (RANK, sum(range(SIZE))))
    np.testing.assert_allclose(x, expected, atol=1e-9)


@pytest.mark.parametrize("later", ["pairs", "one node"])
@pytest.mark.parametrize("options", [{"bits": 4}, {"tracking": True}], ids=str)
def test_regrouped_ranks_get_equal_optimizers(later, options):
    with on("round-robin") as comm:
        gossip, x = strategy(comm, SGD(0.1, 0.9), **options), np.zeros(N)
        gossip.step(x, rows()[RANK], (int(RANK != 1), SIZE - 1))
        state, expected = copy.deepcopy(gossip.state_dict()), x.copy()
        gossip.step(expected, rows(1)[RANK])
    with on(later) as comm:
        gossip = strategy(comm, SGD(0.1, 0.9), **options)
        gossip.load_state_dict(state)
        gossip.load_state_dict(gossip.state_dict())  # as if it were killed before its first step
        gossip.step(x, rows(1)[RANK])
    for _, values in sorted(gossip.optimizer.state_dict().items()):
        assert is_equal_in_nodes(later, values)
    np.testing.assert_allclose(gathered(x).mean(0), gathered(expected).mean(0), atol=1e-12)


def test_a_graph_of_the_ranks_is_refused():
    with on("pairs") as comm, pytest.raises(ConfigError, match=r"one row for each of \d+ nodes"):
        Averager(comm, topology=topology.ring(SIZE), hierarchical=True)


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("hierarchical", [None, False, True])
def test_an_unset_option_logs_once_what_a_link_would_carry(world, caplog, hierarchical):
    with Communicator(world, node_size=SIZE - 1) as comm:
        for _ in range(2):
            Averager(comm, topology="complete", hierarchical=hierarchical)(np.ones(125_000))
    text = f"about {SIZE - 1} MB per step; with hierarchical=True it would carry 1 MB"
    # From 4 ranks on, these nodes are so unequal that gossip by nodes warns of that.
    lines = [line for line in caplog.messages if "the smallest node has 1 of" not in line]
    assert [text in line for line in lines] == [True] * (hierarchical is None and not RANK)


@pytest.mark.medium
@every_layout
@pytest.mark.parametrize("options", [*OPTIONS[:4], {"density": 0.01}], ids=str)
def test_lists_are_used_where_they_are(layout, options):
    """Rank 1 has a strided array, and so takes a packed copy. No array needs a gap."""
    flat = rows(n=150_000)[RANK]
    arrays = [part.copy() for part in np.split(flat, [69_888, 70_144])]
    arrays[1] = np.repeat(arrays[1], 2)[::2] if RANK == 1 else arrays[1]
    with on(layout) as comm:
        of_flat, of_list = (Averager(comm, hierarchical=True, **options) for _ in range(2))
        for _ in range(2):
            of_flat(flat, out=flat), of_list(arrays, out=arrays)
        assert np.concatenate(of_list(arrays)).tobytes() == of_flat(flat).tobytes()
    has_copy = bool(of_list._engine.packing.room.cache_info().currsize)
    is_converted_whole = RANK == 1 and "topology" in options
    assert has_copy == is_converted_whole or layout != "pairs" or SIZE == 2


@pytest.mark.parametrize("first", [None, True])
def test_a_resumed_run_may_change_the_option(first):
    with on("pairs") as comm:
        before, after = (
            Averager(comm, topology="ring", bits=4, hierarchical=one) for one in (first, not first)
        )
        x = before(before(rows()[RANK]))
        after.load_state_dict(before.state_dict())
        np.testing.assert_allclose(gathered(after(after(x))).mean(0), rows().mean(0), atol=1e-12)


@pytest.mark.mpi(min_size=3)
def test_few_bits_are_exact_on_one_node_and_keep_an_earlier_residual():
    x = rows()[RANK].astype("f4")
    with on("pairs") as comm:
        (average := Averager(comm, bits=2, hierarchical=True))(x)  # the first leaves no residual
        second, state = average(x), average.state_dict()
    with on("one node") as comm:
        (average := Averager(comm, bits=2, hierarchical=True)).load_state_dict(state)
        late = average(0 * x)
        np.testing.assert_allclose(average(x), rows().mean(0), atol=1e-6)
    assert np.std(second + late - rows().mean(0)) < 0.5 * np.std(second - rows().mean(0))
