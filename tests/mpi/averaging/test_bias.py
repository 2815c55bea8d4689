"""The bias and the error of each method, on streams of many kinds."""

import numpy as np
import pytest
from streams import STREAMS, deviations, stream
from whole_step import PLAIN

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

pytestmark = pytest.mark.ranks(2, 3, only=True)
STEPS = 60

# In percent, for the three `deviations`: about a third above the worst of 2 and 3 nodes.
LIMITS = {
    "moving peaks": (0.3, 0.8, 8.7),
    "slow peaks": (0.3, 0.1, 2.4),
    "narrow peaks": (0.3, 1.1, 10.0),
    "masked peaks": (0.3, 0.9, 8.6),
    "negative peaks": (0.3, 0.7, 16.0),
    "squared noise": (0.3, 1.4, 36.0),
    "sparse noise": (0.6, 5.4, 32.0),
    "squared gradients": (0.3, 0.4, 15.0),
    "random softmax": (2.8, 5.9, 44.0),
    "drifting softmax": (0.3, 0.4, 4.7),
    "decays": (0.3, 0.1, 2.6),
    "counts": (0.3, 0.8, 15.0),
    "constants": (0.3, 0.1, 0.1),
    "noisy gradients": (0.3, 0.5, 31.0),
    "shrinking gradients": (0.3, 0.1, 1.5),
}
# Here "topk" leaves delta encoding, and then sends only some entries.
SPARSE_LIMITS = {
    "squared noise": (0.4, 1.5, 40.0),
    "sparse noise": (0.7, 4.5, 52.0),
    "random softmax": (1.0, 6.2, 70.0),
}


@pytest.fixture
def nodes(world):
    with Communicator(world, node_size=1) as made:
        yield made


def results(world, nodes, method, name):
    given = stream(name, STEPS, world.rank)
    average = Averager(nodes, **(PLAIN if method == "gossip" else {"method": method}))
    return np.array([average(one).copy() for one in given]), world.allreduce(given) / world.size


@pytest.mark.parametrize("name", STREAMS)
def test_the_means_keep_mass_and_signs(world, nodes, name):
    for method in "quantized", "topk":
        found, exact = results(world, nodes, method, name)
        is_sparse = method == "topk" and name in SPARSE_LIMITS
        limits = (SPARSE_LIMITS if is_sparse else LIMITS)[name]
        np.testing.assert_array_less(100 * np.abs(deviations(found, exact)), limits, method)
        if exact.min() >= 0 and not is_sparse:
            np.testing.assert_array_equal(np.sign(found), np.sign(exact), method)


@pytest.mark.parametrize("name", STREAMS)
def test_gossip_keeps_the_mean_and_brings_the_ranks_closer(world, nodes, name):
    found, exact = results(world, nodes, "gossip", name)
    assert np.abs(deviations(world.allreduce(found) / world.size, exact)).max() < 1e-5
    before = deviations(stream(name, STEPS, world.rank), exact)[2]
    assert world.allreduce(deviations(found, exact)[2]) < 0.7 * world.allreduce(before) + 1e-5
