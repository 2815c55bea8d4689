"""Gossip with Nesterov's momentum on the move toward the neighbors."""

import numpy as np
import pytest

from paropt_hpc.comm import Topology, topology
from paropt_hpc.errors import ConfigError
from paropt_hpc.gossip import dense
from paropt_hpc.train import Config, Gossip, Replica, Trainer, train

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(4,))]


@pytest.mark.parametrize(("bits", "error"), [(None, 1e-5), (8, 0.2)])
def test_the_steps_follow_the_formula(comm, monkeypatch, bits, error):
    monkeypatch.setattr(dense, "MAX_WORKSPACE_BYTES", 15_000)  # several segments
    laplacian = np.eye(comm.size) - topology.mixing_matrix(topology.star(comm.size))
    graph = topology.from_matrices(np.eye(comm.size) - 0.6 * laplacian)
    gossip = Gossip(comm, None, graph, bits=bits, mixing_momentum=0.9)
    replica, expected, velocity = Replica(gossip, [x := np.zeros(5000)]), 0, 0
    for update in np.random.default_rng(0).standard_normal((5, comm.size, x.size)):
        x += update[comm.rank]
        replica.step()
        before = expected + update
        expected = topology.mixing_matrix(graph) @ (before + 0.9 * velocity)
        velocity = expected - before
    np.testing.assert_allclose(x, expected[comm.rank], atol=error)
    replica.finish()
    mean = x.copy()
    replica.step()
    assert np.array_equal(x, mean)


def test_a_nan_spreads_and_a_mask_stays(comm):
    gossip = Gossip(comm, None, topology.complete(comm.size), mixing_momentum=0.9)
    replica = Replica(gossip, [x := np.array([-np.inf, 0, 0.1])])
    x[1] = np.nan if comm.rank == 1 else 0
    for _ in range(2):
        replica.step()
    np.testing.assert_array_equal(x, [-np.inf, np.nan, 0.1])


def test_what_is_not_stable_is_refused(comm):
    edges = [(i, (i + 1) % comm.size) for i in range(comm.size)]
    for options in (
        {"tracking": True},
        {"order": "combine-then-adapt"},
        {"topology": Topology("changing", comm.size, [edges, []])},
        *({"mixing_momentum": value} for value in (1, -0.1, np.nan, "0.9")),
    ):
        given = {"topology": topology.ring(comm.size), "mixing_momentum": 0.9} | options
        with pytest.raises(ConfigError, match="mixing_momentum"):
            Gossip(comm, None, **given)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"topology": "mesh"}, 0.7),
        ({"topology": "mesh", "plain": True}, 0.9),
        ({"overlap": True, "plain": True}, 0.8),
        ({"mixing_momentum": 0}, 0),
        ({"tracking": True}, 0),
        ({"tracking": True, "mixing_momentum": 0.9}, 0),
        ({"order": "combine-then-adapt"}, 0),
        ({"topology": "exponential"}, 0),
        ({"topology": "one-peer-exponential"}, 0),
    ],
)
def test_a_new_run_takes_it_where_it_is_stable(comm, given, expected):
    config = Config(strategy={"name": "gossip"} | given, train={"lr": 0.1})
    assert Trainer(config, comm).strategy.mixing_momentum == expected


@pytest.mark.parametrize(
    ("given", "expected"),
    [({}, 0.7), ({"plain": True}, 0.9), ({"plain": True, "mixing_momentum": 0}, 0)],
)
def test_a_stored_run_keeps_its_rule(comm, folder, given, expected):
    run, strategy = {"dir": str(folder / "run")}, {"name": "gossip"}
    train(Config(strategy=strategy | given, train={"epochs": 1}, run=run), comm)
    resumed = Trainer(Config(strategy=strategy, run=run | {"resume": True}), comm)
    assert resumed.strategy.mixing_momentum == expected
    assert resumed.strategy.plain == bool(given)
