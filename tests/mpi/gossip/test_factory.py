"""The mixer for some options."""

import numpy as np
import pytest

from paropt_hpc.comm import Communicator, topology
from paropt_hpc.gossip.factory import choose
from paropt_hpc.gossip.options import Options

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3, gate=(4,))]


@pytest.mark.parametrize(
    ("options", "n", "lists", "expected"),
    [
        ({}, 5000, False, "PlainMixer"),
        ({}, 5000, True, "ListMixer"),
        ({"momentum": 0.9}, 5000, True, "MomentumMixer"),
        ({"bits": 4}, 5000, False, "QuantizedMixer"),
        ({"bits": 4}, 50, False, "PlainMixer"),
        ({"overlap": True}, 50, True, "QuantizedMixer"),
    ],
)
def test_the_rule(comm, options, n, lists, expected):
    mixer = choose(comm, Options(topology.ring(comm.size), **options), np.ones(n), lists=lists)
    assert type(mixer).__name__ == expected


@pytest.mark.mpi(min_size=3)
def test_by_nodes_the_rule_keeps_state_for_a_share_only(world):
    with Communicator(world, node_size=2) as comm:
        options = Options(topology.ring(comm.shape.nodes), momentum=0.9, hierarchical=True)
        velocity = choose(comm, options, np.ones(5000)).inner.state_dict()["mixing_velocity"]
        assert comm.gather_scalars(velocity.size).sum() == 5000 * comm.shape.nodes
