"""Exact gossip warns of a rank with NaN and of a lasting drift, and of nothing else."""

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DivergenceError

pytestmark = [pytest.mark.mpi(min_size=3), pytest.mark.ranks(3, gate=(4,))]

WORLD = MPI.COMM_WORLD
OUTLIER, *OPTIMA = np.random.default_rng(0).standard_normal((1 + WORLD.size, 4099), np.float32)
OWN, OPTIMUM = OPTIMA[WORLD.rank], np.mean(OPTIMA, axis=0)
OTHERS = {"bits": 3}, {"bits": 4}, {"overlap": True}


@pytest.fixture
def exact():
    with Communicator(WORLD, node_size=2) as comm:
        yield lambda **options: Averager(comm, topology="ring", exact=True, **options)


def said(text, caplog):
    return WORLD.allreduce(sum(text in line for line in caplog.messages))


def descend(gossip, x, steps, optimum=OWN):
    for _ in range(steps):
        x = gossip(x - 0.3 * (x - optimum))
    return gossip.finish(x)


@pytest.mark.parametrize(
    "options", [{}, *(pytest.param(one, marks=pytest.mark.medium) for one in OTHERS)], ids=str
)
@pytest.mark.parametrize("by_nodes", [False, True])
def test_a_drift_is_reported_once_and_the_remedy_removes_it(exact, caplog, options, by_nodes):
    options = options | {"hierarchical": by_nodes}
    drifts = not by_nodes or WORLD.size > 4  # two nodes round alike, so their errors cancel
    gossip = exact(**options)
    x = gossip(descend(gossip, 0 * OWN, 3) + 1e6 * (WORLD.rank == 0) * OUTLIER)
    assert not said("drift", caplog)
    x = descend(gossip, descend(gossip, x, 35 * WORLD.size), 1)
    assert (abs(x - OPTIMUM).max() > 0.003) == drifts
    assert said("new Averager", caplog) == drifts
    assert abs(descend(exact(**options), x, 25 * WORLD.size) - OPTIMUM).max() < 1e-4
    assert said("drift", caplog) == drifts


@pytest.mark.medium
def test_parameters_that_vanish_do_not_drift(exact, caplog):
    descend(exact(), OWN, 200, optimum=0)
    assert not said("drift", caplog)


@pytest.mark.medium
@pytest.mark.parametrize("noise", [0, 3])
def test_a_long_run_whose_rate_falls_to_zero_does_not_drift(caplog, noise):
    gossip, x = Averager(WORLD, topology="ring", exact=True), np.zeros(200, "f4")
    random = np.random.default_rng(WORLD.rank)
    for rate in np.linspace(1, 0, 8000).clip(0, 0.1).tolist():
        x = gossip(x - rate * (x - OWN[:200] + noise * random.standard_normal(200, "f4")))
    gossip.finish(x)
    assert not said("drift", caplog)


@pytest.mark.parametrize("hierarchical", [False, True])
@pytest.mark.parametrize("diverges", [False, True])
def test_a_nan_is_reported_unless_it_is_a_mask(exact, caplog, hierarchical, diverges):
    gossip, arrays = exact(hierarchical=hierarchical), [np.array([np.nan, 0]), np.zeros(5)]
    for step in range(33):
        if diverges and (step, WORLD.rank) == (3, 2):
            arrays[1][:] = np.nan
        gossip(arrays, out=arrays)
    assert said("neither spreads", caplog) == diverges
    if diverges:  # on any number of ranks, whose masks must not hide it
        with pytest.raises(DivergenceError, match="the mean has NaN or infinity in 5 parameters"):
            gossip.finish(arrays, out=arrays)
    else:
        np.testing.assert_array_equal(np.concatenate(gossip.finish(arrays)), [np.nan, *[0] * 6])
    assert said("NaN to all ranks, since rank 2", caplog) == diverges
