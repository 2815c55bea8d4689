"""Plain mixing with overlap and 4 bits: its states, and NaN."""

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DivergenceError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]

OVERLAP = {"topology": "mesh", "bits": 4, "hierarchical": True, "overlap": True}


@pytest.fixture
def comm():
    with Communicator(MPI.COMM_WORLD, node_size=1) as made:
        yield made


def walk(gossip, x=0):
    """Return the parameters after a few random updates."""
    for update in np.random.default_rng(gossip.comm.rank).normal(size=(5, 4096)):
        x = gossip(x + update)
    return x


@pytest.mark.parametrize("hierarchical", [True, False])
def test_overlap_resumes_bitwise(comm, hierarchical):
    options = OVERLAP | {"hierarchical": hierarchical}
    first = Averager(comm, **options)
    x = walk(first)
    state = first.state_dict()
    resumed = Averager(comm, **options, like=x)
    resumed.load_state_dict(state)
    np.testing.assert_array_equal(walk(first, x), walk(resumed, x))


def test_a_given_momentum_prevails_over_a_state(comm):
    fresh, resumed = (Averager(comm, **OVERLAP, mixing_momentum=0.5) for _ in range(2))
    resumed.load_state_dict(Averager(comm, **OVERLAP).state_dict())
    np.testing.assert_array_equal(walk(fresh), walk(resumed))


@pytest.mark.parametrize("entries", [10, 4096])
def test_with_overlap_a_nan_stays_on_its_rank_and_is_reported(comm, entries):
    gossip = Averager(comm, **OVERLAP)
    x = gossip(np.ones(entries))
    if comm.rank == 1:
        x[0] = np.nan
    for _ in range(5):
        x = gossip(x)
    with pytest.raises(DivergenceError, match="rank 1 has NaN"):
        gossip.finish(x)
    assert np.isnan(x).sum() == (comm.rank == 1)
