"""Which mixing rule ``method="gossip"`` takes, and the learning rates that it tolerates."""

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DivergenceError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]

OVERLAP = {"method": "gossip", "overlap": True}
SPELLED = {"topology": "mesh", "bits": 4, "hierarchical": True, "pairwise_weights": True}


@pytest.fixture
def comm():
    with Communicator(MPI.COMM_WORLD, node_size=1) as made:
        yield made


def walk(gossip, x=0):
    """Return the parameters after a few random updates."""
    for update in np.random.default_rng(gossip.comm.rank).normal(size=(5, 4096)):
        x = gossip(x + update)
    return x


def regression_loss(gossip, rate, steps):
    rng = np.random.default_rng(gossip.comm.rank)
    errors = np.eye(200, 24, dtype="f4")
    for _ in range(steps):
        x = rng.standard_normal((32, 200), "f4")
        errors = gossip(errors - rate * x.T @ (x @ errors) / 32)
    return np.square(gossip.finish(errors)).sum()


def test_overlap_needs_fewer_steps_than_with_plain_momentum(comm):
    plain = regression_loss(Averager(comm, **OVERLAP, mixing_momentum=0.8), 0.25, 60)
    assert regression_loss(Averager(comm, **OVERLAP), 0.25, 50) < plain < 1


@pytest.mark.parametrize(
    "given",
    [{"overlap": False}, {"mixing_momentum": 0.8}, {"bits": 2}, {"exact": True}],
    ids=str,
)
def test_other_arguments_keep_the_rule_of_single_options(comm, given):
    named = Averager(comm, **OVERLAP | given)
    spelled = Averager(comm, **SPELLED | {"overlap": True} | given)
    np.testing.assert_array_equal(walk(named), walk(spelled))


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
