"""The findings of a measurement, on updates whose correlations are known."""

import numpy as np
import pytest

from paropt_hpc.gossip import deviations
from paropt_hpc.gossip.deviations import Findings

STRONG = Findings(overshoots=True)


def noise(seed, nodes=8, entries=1024):
    return np.random.default_rng(seed).standard_normal((2, nodes, entries))


def correlated(correlation, seed=0, **shape):
    first, second = noise(seed, **shape)
    return np.array([first, correlation * first + np.sqrt(1 - correlation**2) * second])


def after(before, updates, step=64, ranks=None):
    ranks = np.ones(updates.shape[1]) if ranks is None else np.array(ranks, float)
    return deviations.measured(before, step, updates, ranks[:, None], np.copy)


def pulls(earlier, later, step=64, **more):
    return after(after(Findings(), earlier, step // 2, **more), later, step, **more).pulls_apart


def test_the_steps_double():
    found = [deviations.next_measurement(steps) for steps in (0, 3, 4, 7, 8, 63, 64)]
    assert found == [4, 4, 8, 8, 16, 64, 128]


@pytest.mark.parametrize("size", [1, 1023, 1024, 1025, 1024 * 64, 2**40])
def test_the_sample_covers_a_vector_and_its_columns(size):
    places = deviations.sampled_places(size)
    assert len({*places}) == min(size, 1024)
    assert np.diff([0, *places, size - 1]).min() >= 0
    assert np.diff([0, *places, size]).max() <= 2 + size // 512
    assert len({*places % 64}) == min(size, 64)


@pytest.mark.parametrize(
    ("correlation", "begins", "lasts"),
    [(-0.7, False, False), (-0.25, True, True), (-0.08, False, True), (0.2, False, False)],
)
@pytest.mark.parametrize("unit", [1e-30, 1, 1e30])
def test_overshoot_begins_and_ends(correlation, begins, lasts, unit):
    updates = unit * (correlated(correlation) + 30 * noise(1)[0, 0])
    assert after(Findings(), updates).overshoots == begins
    assert after(STRONG, updates).overshoots == lasts


def test_an_optimizer_that_oscillates_keeps_the_stable_rule():
    swing = np.array([1, -1])[:, None, None] * noise(1)[0, 0]
    assert not after(STRONG, correlated(-0.25) + swing).overshoots


@pytest.mark.parametrize(("share", "is_found"), [(0, False), (0.65, False), (0.75, True)])
@pytest.mark.parametrize("ranks", [None, [1, 9, 2, 2, 3, 1, 1, 5]], ids=str)
def test_a_pull_counts_from_a_correlation_of_07(share, is_found, ranks):
    own, common = noise(0)[0], noise(0)[1, 0]
    earlier, later = (share**0.5 * own + (1 - share) ** 0.5 * noise(s) + 9 * common for s in (1, 2))
    assert pulls(earlier, later, ranks=ranks) == is_found
    assert not pulls(earlier, later, 32, ranks=ranks)


def test_an_outlier_that_fades_from_a_momentum_is_no_pull():
    outlier = correlated(1)
    assert pulls(outlier, 0.3 * outlier)
    assert not pulls(outlier, 0.9**32 * outlier)


@pytest.mark.parametrize("quiet_entries", [0, 1000])
def test_few_entries_need_more_than_chance(quiet_entries):
    def updates(seed, correlation):
        loud = correlated(correlation, seed, nodes=2, entries=3)
        return np.concatenate([loud, 1e-3 * noise(seed, 2, quiet_entries)], axis=2)

    assert not any(pulls(updates(s, 0.9), updates(s + 50, 0.9)) for s in range(50))
    assert not any(after(Findings(), updates(s, 0)).overshoots for s in range(50))
    assert pulls(updates(0, 1), updates(0, 1))


@pytest.mark.parametrize("fault", ["zero", "one is zero", "equal", np.nan, np.inf, 1e200])
def test_a_sample_that_is_zero_or_not_finite_decides_nothing(fault):
    updates = correlated(0.9)
    if fault == "zero":
        updates[:] = 0
    elif fault == "one is zero":
        updates[0] = 0
    elif fault == "equal":
        updates[:] = updates[:, :1]
    else:
        updates[1, 2, 3] = fault
    assert after(STRONG, updates[:, :7]) is STRONG
