"""A spike on one rank does no more harm to gossip than to all-reduce with the same clipping."""

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed

from paropt_hpc import Averager
from paropt_hpc.gossip.tracked.instability import Instability

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(3, gate=(4,))]

WORLD = MPI.COMM_WORLD
IS_LAST = WORLD.rank == WORLD.size - 1
N = 5000
CLIP_NORM = 2 * np.sqrt(N)


def results(comm, factors, *, entries=slice(None), resumes=False, **options):
    """Return the tracked noise, whose `entries` have these factors, and the Averager."""
    gossip, rng = Averager(comm, method="gossip", **options), np.random.default_rng(WORLD.rank)
    found, w = [], np.zeros(N, "f4")
    for factor in factors:
        g = rng.normal(0.5, 1, N).astype("f4")
        g[entries] *= factor
        found.append(gossip.gradients(given := g.copy(), at=w))
        np.testing.assert_array_equal(given, g)
        w = gossip(w)
        if resumes:
            state, gossip = gossip.state_dict(), Averager(comm, method="gossip", **options)
            gossip.load_state_dict(state)
    return np.array(found), gossip


def with_spikes(steps, *spikes, size=1e3):
    return [size if IS_LAST and step in spikes else 1 for step in range(1, steps + 1)]


@pytest.mark.parametrize("spikes", [(1,), (4,), (8,), (36,), (20, 21, 22)], ids=str)
@pytest.mark.parametrize("size", [100, 1e30])
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("has_shards", [False, True])
def test_no_later_step_needs_clipping(spikes, size, overlap, has_shards):
    with placed(WORLD, min(WORLD.rank, 1) if has_shards else WORLD.rank) as comm:
        factors = with_spikes(spikes[-1] + 8, *spikes, size=size)
        found, gossip = results(comm, factors, overlap=overlap)
    assert np.linalg.norm(found[spikes[-1] :], axis=1).max() < CLIP_NORM
    assert not gossip._method.gossip.fallback.step


def test_a_spike_of_one_entry_is_found():
    with placed(WORLD, WORLD.rank) as comm:
        found, _ = results(comm, with_spikes(20, 10, size=1e6), entries=1234)
    assert abs(found).max() < 10


def test_a_rise_that_lasts_arrives_in_full():
    with placed(WORLD, WORLD.rank) as comm:
        found, _ = results(comm, 17 * [1] + 14 * [100])
    assert found[-1].mean() == pytest.approx(50, rel=0.05)


def test_frequent_spikes_arrive_by_all_reduce_also_if_resumed():
    factors = with_spikes(40, 10, 20, 30, 40)
    with placed(WORLD, WORLD.rank) as comm:
        found, gossip = results(comm, factors)
        np.testing.assert_array_equal(results(comm, factors, resumes=True)[0], found)
    assert gossip._method.gossip.fallback == (32, Instability.SPIKES)
    assert found[-1].mean() == pytest.approx(500 / WORLD.size, rel=0.1)
