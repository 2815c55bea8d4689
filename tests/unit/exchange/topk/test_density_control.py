"""The closed loop of Top-k, with all nodes in one process."""

import math

import numpy as np
import pytest

from paropt_hpc.compress.scaled_topk import ScaledTopK
from paropt_hpc.exchange.topk import sender as _bounded
from paropt_hpc.exchange.topk.density_control import Level, TopKSettings, Tuning, levels_for
from paropt_hpc.kernels import message, quantize, topk_message, topk_scales
from paropt_hpc.kernels.index_codec import Codec
from paropt_hpc.kernels.topk_message import VALUE_TYPES, Rule

RULE = Rule(0.1, 1.0, VALUE_TYPES[2], 0, 0.1, 0.5)


def after(level, lag, steps):
    for _ in range(steps):
        level.update(2.0, 2.0 * (1 + lag))
    rule = level.rule(0, 0)
    return rule.density, rule.values


@pytest.mark.parametrize(("has_owners", "lowest"), [(False, 0.08), (True, 0.3)])
def test_a_level_falls_within_the_warm_up_and_rises_with_the_lag(has_owners, lowest):
    level = Level(Tuning(), 1, 10**4, has_owners=has_owners)
    assert after(level, 0, 0) == (1, VALUE_TYPES[8])
    assert after(level, 0, 30) == (lowest, VALUE_TYPES[2])
    assert after(level, 0.95 * Tuning().target, 300) == (lowest, VALUE_TYPES[2])
    climb = [after(level, 1.5 * Tuning().target, 1) for _ in range(100)]
    assert [density for density, _ in climb] == sorted(density for density, _ in climb)
    assert list(dict.fromkeys(values for _, values in climb)) == list(VALUE_TYPES.values())


@pytest.mark.parametrize(
    ("nodes", "owned", "factors"),
    [(4, 10**6, [4]), (5, 10**5, [5, 3]), (256, 10**4, [8, 3]), (256, 16, [8, 0.5])],
)
def test_the_lag_counts_for_each_node_within_limits(nodes, owned, factors):
    levels = levels_for(Tuning(), nodes, 10**6, owned)
    for level in levels:
        after(level, 0.01, 60)
    assert [one.lag / 0.01 for one in levels] == pytest.approx(factors)


@pytest.mark.parametrize("dots", [(0.0, 0.0), (math.inf, 1.0), (1.0, math.nan)])
def test_a_step_without_a_measurement_does_not_raise_the_level(dots):
    level = Level(Tuning(), 2, 10**4, has_owners=False)
    after(level, 0, 40)
    after(level, 1e9, 1)
    before = level.height, level.lag
    assert 0 < level.height <= 1
    level.update(*dots)
    assert (level.height, level.lag) == before


def encoded(gradient, residual, rule=RULE):
    borders = topk_scales.borders_of([slice(0, gradient.size)], [gradient.size])
    blocks = topk_scales.Blocks(borders, np.zeros(len(borders) - 1))
    totals = np.zeros(topk_message.TOTALS)
    data, _ = topk_message.encode_scaled(gradient, residual, rule, blocks, totals)
    return data[topk_scales.encoded_bytes(len(borders) - 1) :], totals


@pytest.mark.parametrize("unit", [1e-30, 1, 1e30])
def test_the_lag_is_in_steps_and_leaves_out_blocks_that_are_zero_or_not_finite(unit):
    gradient = (unit * np.random.default_rng(0).normal(size=(4, 512))).astype("f4")
    residual = np.float32([[3], [50], [50], [50]]) * gradient
    gradient[1] = 0
    gradient[2:, 7] = np.nan, np.inf
    _, (squares, products, _, _) = encoded(gradient.ravel(), residual.ravel())
    assert products / squares - 1 == pytest.approx(3, rel=1e-5)


@pytest.mark.parametrize("bits", VALUE_TYPES)
def test_a_bitmap_is_sent_where_it_makes_a_message_at_most_a_tenth_longer(bits):
    n, codecs = 60_000, set()
    gradient = np.random.default_rng(0).standard_normal(n, "f4")
    for density in np.arange(0.16, 0.33, 0.02):
        rule = RULE._replace(density=density, values=VALUE_TYPES[bits])
        data, totals = encoded(gradient, np.zeros(n, "f4"), rule)
        indices, values, _ = message.decode(data)
        codes, scales = quantize.encode(values, rule.values), totals[-1] - len(data)
        bitmap, rice = (
            scales + len(message.encode(indices, codes, n, codec=one)) for one in ("bitmap", "rice")
        )
        codecs.add(codec := message.header(data).codec)
        assert bitmap < 1.105 * rice if codec == Codec.BITMAP else bitmap > 1.095 * rice
    assert codecs == {Codec.BITMAP, Codec.RICE}


def sender_of(node, nodes, n):
    settings = TopKSettings.of(ScaledTopK(0.08, bits=2))._replace(tuning=Tuning())
    scales = _bounded.Scales([n], [slice(0, n)], slice(0, n), [1] * nodes, np)
    return _bounded.Sender(settings, np.zeros(n, "f4"), node, node, nodes, scales)


@pytest.mark.parametrize(
    ("nodes", "lowest"),
    [(2, 0.08), (4, 0.08), (8, 0.3), pytest.param(256, 0.3, marks=pytest.mark.medium)],
)
def test_pure_noise_stays_at_the_lowest_density(nodes, lowest):
    """One sender stands for all: an owner gets what that one sends to the other ranges."""
    rng, n, densities = np.random.default_rng(nodes), 256 * 128, []
    sender = sender_of(0, nodes, n)
    for _ in range(26 if nodes > 4 else 80):
        gradient = rng.standard_normal(n, "f4")
        sender.to_all(gradient, list(sender.to_owners(gradient).values()))
        densities.append([one.density for one in sender.rules()])
    assert np.unique(densities[18 if nodes > 4 else 40 :]).tolist() == [lowest]


def test_each_stage_of_an_owner_resumes_at_its_own_level():
    saved, resumed = sender_of(0, 5, 5000), sender_of(0, 5, 5000)
    saved.levels[0].height = 1.0
    saved.levels[1].height = 3.0
    resumed.load_estimates(saved.estimates())
    assert [level.height for level in resumed.levels] == [1.0, 3.0]
