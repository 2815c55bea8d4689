"""Plain gossip follows the topology that the strategy has at each step."""

import numpy as np
import pytest

from paropt_hpc.comm import topology
from paropt_hpc.train import Gossip

pytestmark = pytest.mark.ranks(2, gate=(1, 4))


@pytest.mark.parametrize("starts", [False, True])
def test_the_topology_may_be_reassigned(comm, starts):
    gossip, x = Gossip(comm, None, topology.ring(comm.size)), np.zeros(3)
    if starts:
        gossip.start(x)
    for step, name in enumerate(["star", "one-peer-exponential", "ring"]):
        gossip.topology = topology.make(name, comm.size)
        x += comm.rank**2
        expected = comm.neighbor_exchange(x.copy(), gossip.topology, step)
        gossip.step(x, x[:0])
        assert np.array_equal(x, expected)


def test_finish_takes_the_consensus_of_a_subclass(comm):
    class Own(Gossip):
        def consensus(self, params):
            return super().consensus(params) + 1

    (gossip := Own(comm, None, topology.ring(comm.size), mixing_momentum=0.5)).start(
        x := np.ones(3)
    )
    gossip.finish(x)
    assert x.tolist() == [2, 2, 2]
