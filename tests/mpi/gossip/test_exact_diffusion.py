"""Gossip on unequal data and unequal nodes: `exact`, `pairwise_weights` and their warnings."""

import pickle

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.errors import ConfigError
from paropt_hpc.train import SGD, Config, Gossip, Trainer, train

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(4,))]

WORLD, N = MPI.COMM_WORLD, 4099
RANK, SIZE = WORLD.rank, WORLD.size
CURVATURES, OPTIMA = np.random.default_rng(0).uniform(1, 4, (2, SIZE, N))
OPTIMUM = np.average(OPTIMA, 0, CURVATURES)
ALONE_FIRST = np.minimum(np.arange(SIZE), 1)  # the node of each rank
PATH = [(rank, rank + 1) for rank in range(SIZE - 1)]
OPTIONS = [{}, {"bits": 3}, {"bits": 4}, {"overlap": True}, {"bits": 4, "overlap": True}]
every_option = pytest.mark.parametrize("options", OPTIONS, ids=str)


def gradient(x):
    return CURVATURES[RANK] * (x - OPTIMA[RANK])


def descend(gossip, steps, x=0):
    for _ in range(steps):
        x = gossip(x - 0.1 * gradient(x))
    return x


def warnings_about(word, caplog):
    return WORLD.allgather(sum(word in line for line in caplog.messages))


@every_option
@pytest.mark.parametrize("hierarchical", [False, True])
def test_every_rank_reaches_the_optimum(options, hierarchical):
    with placed(WORLD, ALONE_FIRST[RANK]) as comm:
        gossip = Averager(comm, topology="ring", exact=True, hierarchical=hierarchical, **options)
        x = descend(gossip, 150)
        np.testing.assert_allclose(x, OPTIMUM, atol=1e-6)
        np.testing.assert_allclose(descend(gossip, 2, gossip.finish(x)), OPTIMUM, atol=1e-6)


@pytest.mark.parametrize("backend", [None, "reference"])
@pytest.mark.parametrize("spoiled", [np.nan, np.inf])
def test_a_value_that_the_loop_undoes_leaves_no_bias(backend, spoiled):
    with Communicator(WORLD, backend=backend) as comm:
        gossip = Averager(comm, topology=topology.from_edges(SIZE, PATH), exact=True)
        x = descend(gossip, 5)
        given = x - 0.1 * gradient(x)
        given[::2] += spoiled if RANK == 0 else 0
        mixed = gossip(given)
        assert np.isfinite(mixed).all() == (RANK > 0)
        x = descend(gossip, 250, np.where(np.isfinite(mixed), mixed, x))
        np.testing.assert_allclose(x, OPTIMUM, atol=1e-6)


@every_option
def test_it_costs_no_traffic(options):
    def traffic(exact):
        with Communicator(WORLD) as comm:
            gossip = Averager(comm, topology="ring", exact=exact, **options)
            x = descend(gossip, 1)
            comm.traffic.reset()
            descend(gossip, 3, x)
            return comm.traffic.bytes_sent

    assert traffic(True) == traffic(False) > 0


@every_option
def test_resuming_lists_and_the_reference_give_the_same_bits(options):
    def made(comm):  # a path has weights that the velocity retains only in part, from 4 ranks on
        path = topology.from_edges(SIZE, [(i, i + 1) for i in range(SIZE - 1)])
        return Averager(comm, topology=path, exact=True, **options)

    def in_place(gossip, x):
        for _ in range(3):
            arrays = [part.copy() for part in np.split(x - 0.1 * gradient(x), [1024])]
            x = np.concatenate(gossip(arrays, out=arrays))
        return x

    with Communicator(WORLD, backend="reference") as comm:
        gossip = made(comm)
        expected = descend(gossip, 6, gossip(np.zeros(N)))  # the backends round a first mean apart
    with Communicator(WORLD) as comm:
        first = made(comm)
        x = in_place(first, np.concatenate(first([np.zeros(1024), np.zeros(N - 1024)])))
        (second := made(comm)).load_state_dict(pickle.loads(pickle.dumps(first.state_dict())))
        assert in_place(second, x).tobytes() == expected.tobytes()


@pytest.mark.parametrize("hierarchical", [False, True])
def test_a_state_needs_the_same_option(comm, hierarchical):
    options = {"topology": "ring", "hierarchical": hierarchical}
    state = Averager(comm, exact=True, **options).state_dict()
    with pytest.raises(ConfigError, match="exact=True"):
        Averager(comm, mixing_momentum=0, **options).load_state_dict(state)


def test_the_strategy_reaches_the_optimum_with_momentum_and_a_falling_rate(comm):
    optimizer = SGD(lambda step: 0.1 if step < 20 else 0.03, 0.7)
    gossip = Gossip(comm, optimizer, topology.ring(SIZE), bits=4, exact=True)
    gossip.start(x := np.zeros(N))
    for _ in range(150):
        gossip.step(x, gradient(x))
    np.testing.assert_allclose(x, OPTIMUM, atol=1e-6)


@pytest.mark.medium
def test_a_run_resumes_bitwise(comm, folder):
    def run(name, epochs, **more):
        strategy = {"name": "gossip", "exact": True}
        tables = {"train": {"epochs": epochs, "lr": 0.05, "schedule": "constant"}}
        return Config(strategy=strategy, run={"dir": str(folder / name), **more}, **tables)

    strategy = Trainer(run("unused", 1), comm).strategy
    assert (strategy.exact, strategy.mixing_momentum) == (True, 0)
    (whole := Trainer(run("whole", 2), comm)).run()
    train(run("parts", 1), comm)
    (resumed := Trainer(run("parts", 2, resume=True), comm)).run()
    assert resumed.params.tobytes() == whole.params.tobytes()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"exact": True, "bits": 2}, "exact and bits=2"),
        ({"exact": True, "topology": "exponential"}, "exact needs .* 'exponential'"),
        ({"pairwise_weights": True}, "pairwise_weights .* hierarchical"),
        (
            {"pairwise_weights": True, "hierarchical": True, "topology": "one-peer-exponential"},
            "pairwise_weights needs .* 'one-peer-exponential'",
        ),
        ({"exact": True, "tracking": True}, "exact and tracking"),
        ({"exact": True, "order": "combine-then-adapt"}, "exact .* combine-then-adapt"),
    ],
    ids=str,
)
def test_what_diverges_is_refused_by_name(comm, options, message):
    with pytest.raises(ValueError, match=message):
        Config(strategy={"name": "gossip", **options})
    size = comm.shape.nodes if options.get("hierarchical") else SIZE
    graph = topology.make(options.get("topology", "ring"), size)
    with pytest.raises(ConfigError, match=message):
        Gossip(comm, None, **options | {"topology": graph})


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"exact": True}, "exact=True is for gossip"),
        ({"topology": "ring", "exact": "no"}, "exact must be"),
        ({"topology": "ring", "exact": True, "mixing_momentum": 0.9}, "exact and mixing_momentum"),
        ({"topology": [np.eye(SIZE), np.full((SIZE, SIZE), 1 / SIZE)], "exact": True}, "fixed"),
        ({"topology": "ring", "mixing_momentum": 0, "exact": RANK == 0}, "exact=True"),
    ],
    ids=range(5),
)
def test_an_averager_refuses_on_all_ranks(comm, options, message):
    with pytest.raises(ConfigError, match=message):
        Averager(comm, **options)


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("options", [*OPTIONS, {"mixing_momentum": 0}, {"bits": 2}], ids=str)
def test_pairwise_weights_keep_the_mean(options):
    with placed(WORLD, max(0, RANK - 1)) as comm:
        gossip = Averager(
            comm, topology="ring", hierarchical=True, pairwise_weights=True, **options
        )
        x = OPTIMA[RANK]
        for _ in range(60):
            x = gossip(x)
    np.testing.assert_allclose(WORLD.allreduce(x) / SIZE, OPTIMA.mean(0), atol=1e-12)
    np.testing.assert_allclose(x, OPTIMA.mean(0), atol=0.02)


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("options", [{}, {"exact": True}, {"pairwise_weights": True}], ids=str)
def test_a_small_node_is_reported_once(caplog, options):
    with placed(WORLD, ALONE_FIRST[RANK]) as comm:
        for _ in range(2):
            descend(Averager(comm, topology="ring", hierarchical=True, **options), 2)
    expected = SIZE > 3 and not options  # one rank of two is no less than half
    assert warnings_about("smallest node", caplog) == [expected] + [0] * (SIZE - 1)
