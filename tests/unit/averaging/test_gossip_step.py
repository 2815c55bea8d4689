"""The state of an `Averager` that gossips."""

from functools import partial

import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.averaging.gossip_step import GossipStep
from paropt_hpc.comm import SerialCommunicator, topology
from paropt_hpc.train import Gossip


def test_gossip_saves_the_state_of_the_strategy():
    average = Averager(comm := SerialCommunicator(), topology="ring")
    (strategy := Gossip(comm, None, topology.ring(1))).start(x := np.ones(3))
    for _ in range(2):
        strategy.step(average(x), x)
    assert average.state_dict()["state"] == strategy.state_dict()


@pytest.mark.parametrize("bits", [None, 4])
def test_gossip_that_was_pickled_with_a_strategy_continues(bits):
    new = partial(Gossip, SerialCommunicator(), None, topology.ring(1), bits=bits)
    (strategy := new()).load_state_dict(saved := {"optimizer": {"steps": 5}, "step": 5})
    method = GossipStep.__new__(GossipStep)
    method.__setstate__({"_new": new, "part": strategy, "options": "a topology", "_exact": None})
    assert method.state_dict() == saved
    method.step(np.ones(3), out := np.zeros(3))
    assert (out.tolist(), method.state_dict()["step"]) == ([1, 1, 1], 6)
