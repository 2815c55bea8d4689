"""What a sample of the nodes' steps says about a run."""

import math

import numpy as np
import pytest

from paropt_hpc.comm import topology
from paropt_hpc.gossip.tracked.instability import (
    FOR_GOSSIP,
    FOR_OVERLAP,
    Instability,
    Past,
    measured,
)
from paropt_hpc.gossip.tracked.weights import weights_of

NODES = 8
SHAPE = NODES, 4, 512
STEADY = Past(step=16, deviation=1.0, lowest=1.0)


def noise(seed, shape=SHAPE):
    return np.random.default_rng(seed).standard_normal(shape)


def signs_of(gradients, params, origin=0.0):
    parts, origin = [], np.broadcast_to(origin, SHAPE[-1])
    for g, x in zip(gradients, params, strict=True):
        measured(g, x, origin, 1 / NODES, NODES, lambda own: parts.append(own) or own)
    return measured(gradients[0], params[0], origin, 1 / NODES, NODES, lambda _: sum(parts))[0]


@pytest.mark.parametrize(
    ("gradients", "params", "expected"),
    [
        (noise(0), 1 + 0.01 * noise(1), Instability.NONE),
        (
            0.1 * noise(0) + (x := noise(2, (NODES, 1, 512))) - x.mean(0),
            1 + 0 * x,
            Instability.PULL,
        ),
        (noise(0), 1 + 0.01 * (noise(0) + noise(1)), Instability.OVERSHOOT),
        (noise(0), 1 + noise(1), Instability.APART),
        (10 * noise(0), 1 + 0.01 * noise(1), Instability.GROWTH),
        (1e30 * noise(0), 1 + 0.01 * noise(1), Instability.GROWTH),
        (0.3 * noise(0), 1 + 0.01 * noise(1), Instability.FAST),
        (np.zeros(SHAPE), np.zeros(SHAPE), Instability.NONE),
        (
            np.broadcast_to(noise(0)[0], SHAPE),
            np.broadcast_to(noise(0)[0], SHAPE),
            Instability.NONE,
        ),
    ],
)
def test_each_kind_of_trouble_is_told_from_the_others(gradients, params, expected):
    signs = signs_of(gradients, np.broadcast_to(params, SHAPE))
    assert signs.trouble(FOR_GOSSIP, 32, 0.5, STEADY) is expected


def test_a_small_distance_between_large_parameters_is_resolved():
    signs = signs_of(noise(0), 100 + 1e-4 * (noise(0) + noise(1)), origin=100.0)
    assert signs.overshoot == pytest.approx(math.sqrt(0.5), abs=0.02)


def test_the_first_measurement_is_stricter_about_unequal_data():
    signs = signs_of(noise(0), np.ones(SHAPE))._replace(pull=8.0)
    assert signs.trouble(FOR_GOSSIP, 4, 1.0, Past()) is Instability.PULL
    assert signs.trouble(FOR_GOSSIP, 8, 1.0, Past()) is Instability.NONE


def test_overlap_ends_before_gossip_does():
    signs = signs_of(noise(0), 1 + 0.2 * noise(1))
    assert signs.trouble(FOR_GOSSIP, 32, 0.5, STEADY) is Instability.NONE
    assert signs.trouble(FOR_OVERLAP, 32, 0.5, STEADY) is Instability.APART


@pytest.mark.parametrize(
    ("scales", "mean", "expected"),
    [
        ([1, 0.85, 0.72, 0.61], 0, Instability.FAST),
        ([1, 0.97, 0.94, 0.91], 0, Instability.NONE),
        ([1, 0.5, 0.6, 0.5], 0, Instability.NONE),
        ([1, 0.85, 0.72, 0.61], 0.4, Instability.NONE),
        ([1, 0.85, 0.72, 0.61], noise(3)[0], Instability.NONE),
        (
            [1, 0.85, 0.72, 0.61],
            1.12 * ((x := noise(2, (NODES, 1, 512))) - x.mean(0)),
            Instability.NONE,
        ),
    ],
    ids=["fast", "slow", "erratic", "steady direction", "little noise", "unequal data"],
)
def test_the_first_sample_tells_fast_convergence_by_itself(scales, mean, expected):
    gradients = (noise(0) + mean) * np.array(scales)[:, None]
    assert signs_of(gradients, np.ones(SHAPE)).trouble(FOR_GOSSIP, 4, 4.0, Past()) is expected


@pytest.mark.parametrize(("scale", "has_slowed"), [(0.8, False), (1, True), (0, True)])
def test_fast_convergence_ends_well_below_the_rate_at_which_it_begins(scale, has_slowed):
    signs = signs_of(scale * noise(0), np.ones(SHAPE))
    assert signs.trouble(FOR_GOSSIP, 32, 0.5, STEADY) is Instability.NONE
    assert signs.has_slowed(32, STEADY) is has_slowed


def test_a_loss_scale_that_doubles_now_and_then_is_no_growth():
    signs, past = signs_of(noise(0), np.ones(SHAPE)), Past()
    for step in range(32, 20_000, 32):
        scaled = signs._replace(energy=4.0 ** (step // 2000))
        assert scaled.trouble(FOR_GOSSIP, step, 0.5, past) is Instability.NONE
        past = scaled.added_to(past, step)


@pytest.mark.parametrize(
    ("name", "size", "smoothing", "diameter"),
    [("ring", 2, 0, 1), ("ring", 4, 0.209, 2), ("ring", 16, 0.647, 8), ("mesh", 16, 0.521, 4)],
)
def test_the_constants_of_a_graph(name, size, smoothing, diameter):
    weights = weights_of(topology.make(name, size), 4)
    assert weights.smoothing == pytest.approx(smoothing, abs=0.002)
    assert weights.diameter == diameter
