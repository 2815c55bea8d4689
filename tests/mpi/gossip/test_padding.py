"""Plain mixing with 4 bits on arrays in unlike units."""

import numpy as np
import pytest
from mpi4py import MPI
from whole_step import PLAIN

from paropt_hpc import Averager
from paropt_hpc.averaging import state as states
from paropt_hpc.comm import Communicator

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(4,))]

WORLD = MPI.COMM_WORLD
SIZES = 1, 2500, 0, 12, 2001, 300
UNITS = 1e-6, 1e3, 1, 1e-2, 1e4, 1e-9
BY_RANKS = {"hierarchical": False, "pairwise_weights": False}
OPTIONS = [{}, {"bits": 2}, {"overlap": True}, {"exact": True}, BY_RANKS]
every_option = pytest.mark.parametrize("options", OPTIONS, ids=str)


@pytest.fixture(scope="module")
def comm():
    with Communicator(WORLD, node_size=1 + (WORLD.size > 2)) as made:
        yield made


def fitted(gossip, steps, sizes=SIZES, units=UNITS):
    """Return the parameters in their units, after rank 0 alone has pulled them toward 1."""
    rng = np.random.default_rng(0)
    units = np.repeat(units, sizes)
    vector = np.zeros(units.size)
    arrays = np.split(vector, np.cumsum(sizes)[:-1])
    for _ in range(steps):
        if WORLD.rank == 0:
            vector += 0.3 * (units * rng.uniform(0.9, 1.1, units.size) - vector)
        gossip(arrays, out=arrays)
    return vector / units


@every_option
def test_every_array_is_mixed(comm, options, caplog):
    assert abs(fitted(Averager(comm, **PLAIN | options), 80) - 1).max() < 0.2
    assert not caplog.text


@every_option
def test_a_state_has_no_gaps_and_resumes_bitwise(comm, options):
    def shapes(gossip):
        return {
            k: np.shape(one) for k, one in states.flattened(gossip.state_dict()["state"]).items()
        }

    first, second, unpadded = (Averager(comm, **PLAIN | options) for _ in range(3))
    first.finish([np.zeros(size) for size in SIZES])
    fitted(first, 3)
    unpadded(np.ones(sum(SIZES)))
    assert shapes(first) == shapes(unpadded)
    second.load_state_dict(first.state_dict())
    np.testing.assert_equal(fitted(second, 3), fitted(first, 3))


@pytest.mark.parametrize("unit", [1e-3, 1e-9])
def test_short_arrays_share_blocks_if_gaps_would_outweigh_an_all_reduce(comm, unit, caplog):
    def sent(average):
        before = comm.traffic.bytes_sent
        fitted(average, 20, [2500] + [3] * 600, [1e3] + [1e-3] * 599 + [unit])
        return WORLD.allreduce(comm.traffic.bytes_sent - before)

    assert sent(Averager(comm, **PLAIN)) < sent(Averager(comm)) / 2
    assert WORLD.allreduce(caplog.text.count("join short arrays")) == (unit < 1e-3)
