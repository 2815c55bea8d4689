"""Gradients below 2 bits, with threads for ranks: the plan, the rule, and its messages."""

import math

import numpy as np
import pytest
from top_k_ranks import SHAPE, Ranks, layout_of

from paropt_hpc.errors import CollectiveMismatch
from paropt_hpc.exchange.low_rank import bit_budget
from paropt_hpc.exchange.low_rank.matrices import IDLE_STEPS
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.reducer import LowRankChunk, Mirror
from paropt_hpc.exchange.low_rank.schedule import Schedule


def relative(found, expected):
    return np.linalg.norm(found - expected) / np.linalg.norm(expected)


@pytest.mark.parametrize("bits", bit_budget.BITS)
@pytest.mark.parametrize("size", [2, 3, 16])
def test_the_bits_are_those_of_the_whole_message(bits, size):
    ranks = Ranks(size, [(256, 256), (256,), (4, 64, 128), (96, 32, 3, 3), (20_224,)], bits, 0)
    ranks.step(np.random.default_rng(0).standard_normal((size, ranks.n)))
    allowed = 2 * (size - 1) / size * bits * ranks.n / 8
    assert 0.97 * allowed < np.mean(ranks.sent) <= allowed


@pytest.mark.medium
@pytest.mark.parametrize(
    ("size", "shape"), [(2, (8, 600)), (2, (600, 8)), (2, (17_000,)), (3, (2, 64, 64)), (5, SHAPE)]
)
def test_nothing_is_lost(size, shape):
    rng, ranks, behind, total = np.random.default_rng(0), Ranks(size, [shape]), 0, 0
    steady = rng.standard_normal(shape)
    for _ in range(150):
        gradients = steady + rng.standard_normal((size, *shape))
        behind, total = behind + gradients.mean(0) - ranks.step(gradients), total + steady
    assert np.linalg.norm(behind) < 0.15 * np.linalg.norm(total)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("start", [0, 10])
@pytest.mark.parametrize("bits", [1, 0.25])
def test_a_matrix_behind_a_zero_layer_gets_nothing_of_its_neighbors(size, start, bits):
    rng, ranks = np.random.default_rng(0), Ranks(size, [(27, 33)] * 3, bits, start)
    for step in range(12):
        gradients = 1e-3 * rng.standard_normal((size, 3, 27, 33))
        gradients[:, 0, 1:] = 0  # so few entries that Top-k also selects zeros
        gradients[:, 1] *= 1e-5 * (step >= 4)
        assert np.linalg.norm(ranks.step(gradients)[1]) <= 3 * np.linalg.norm(gradients[0, 1])


@pytest.mark.medium
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("period", [8, IDLE_STEPS + 8])
@pytest.mark.parametrize("holds", [False, True])
def test_a_matrix_that_most_steps_leave_unused_gets_all_of_its_gradient(size, period, holds):
    rng, ranks = np.random.default_rng(0), Ranks(size, [(64, 64)], 0.5, holds=holds)
    steady, found, expected = rng.standard_normal((64, 64)), 0, 0
    for step in range(321):
        gradients = np.zeros((size, 64, 64))
        gradients[step % size] = (step % period == 0) * (steady + rng.standard_normal((64, 64)))
        mean = ranks.step(gradients)
        assert gradients.any() or not (holds and mean.any()), "DDP would discard it"
        found, expected = found + mean, expected + gradients.mean(0)
    assert 0.88 < (found * steady).sum() / (expected * steady).sum() < 1.02


def test_a_fall_on_one_rank_leaves_the_held_entries_of_the_others():
    ranks, found = Ranks(2, start=0, holds=True), 0
    first, second = np.random.default_rng(0).standard_normal((2, *SHAPE))
    for gradients in [first, second / 1e3], *np.zeros((40, 2, *SHAPE)), [second, second / 1e4]:
        found = found + ranks.step(gradients)
    assert (found * first).sum() / (first * first).sum() == pytest.approx(0.5, abs=0.02)


def test_an_outlier_on_one_rank_shrinks_the_late_entries():
    ranks, gradients = Ranks(4), np.random.default_rng(0).standard_normal((34, 4, *SHAPE))
    gradients[30, 0] *= 1000
    late = [ranks.step(one) for one in gradients][31]
    assert np.linalg.norm(late) < 0.1 * np.linalg.norm(gradients[30].mean(0))


@pytest.mark.medium
@pytest.mark.parametrize("shape", [(256, 256), (70_000, 8), (8, 70_000)])
def test_the_state_of_a_large_matrix_stays_in_float32(shape):
    rng, ranks = np.random.default_rng(0), Ranks(2, [shape], start=1)
    for _ in range(3):
        ranks.step(rng.standard_normal((2, *shape)))
    assert {one.dtype.name for one in ranks.means[0].state().values()} == {"float32"}


def means_of(gradients):
    layout = layout_of([SHAPE], 0.5)
    mean = LowRankChunk(Mirror(), Operations(), layout)
    schedule = Schedule([layout], 0.5, 10)
    schedule.is_late = True
    found = np.array(gradients, np.float32).reshape(len(gradients), -1)
    for step, one in enumerate(found, 1):
        mean.average([one], schedule.step(step))
    return found.reshape(gradients.shape)


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["alternating", "bursts", "lognormal"])
def test_nothing_is_lost_where_the_size_of_the_gradient_always_varies(kind):
    rng, steps = np.random.default_rng(0), np.arange(400)
    varying = {"alternating": 10.0 ** (steps % 2), "bursts": 1 + 9 * (steps % 10 == 0)}
    sizes, steady = varying.get(kind, rng.lognormal(size=400)), rng.standard_normal(SHAPE)
    gradients = (steady + rng.standard_normal((400, *SHAPE))) * sizes[:, None, None]
    assert (means_of(gradients) * steady).sum() > 0.9 * (gradients * steady).sum()


@pytest.mark.parametrize("factor", [30, 1000])
def test_a_new_phase_gets_nothing_of_the_last_one(factor):
    first, second = np.random.default_rng(0).standard_normal((2, *SHAPE))
    later = means_of(np.array([factor * first] * 40 + [second] * 20))[40:].sum(0)
    assert abs((later * first).sum()) < 0.05 * (later * second).sum()


def test_an_outlier_does_not_drown_the_next_steps():
    gradients = np.random.default_rng(0).standard_normal((40, *SHAPE))
    gradients[30] *= 1000
    assert np.linalg.norm(means_of(gradients)[31:], axis=(1, 2)).max() < 8 * math.prod(SHAPE) ** 0.5


def test_a_spike_of_the_warm_up_loses_little():
    gradients = np.tile(np.random.default_rng(0).standard_normal(SHAPE), (120, 1, 1))
    spiked = gradients * np.where(np.arange(120) == 60, 4.5, 1)[:, None, None]
    arrived = [(means_of(each) * gradients).sum() for each in (gradients, spiked)]
    assert arrived[1] > arrived[0]


@pytest.mark.medium
@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.parametrize("transposed", [False, True])
def test_sharp_directions_on_either_side_arrive_at_once(size, transposed):
    rng, (m, n) = np.random.default_rng(0), SHAPE
    ranks = Ranks(size, [SHAPE[::-1] if transposed else SHAPE])
    sharp = np.linalg.qr(rng.choice([-1.0, 1.0], (n, 3)))[0]
    for _ in range(30):
        gradients = rng.standard_normal((size, m, n))
        gradients += 10 * rng.standard_normal((size, m, 3)) @ sharp.T
        found = ranks.step(gradients.swapaxes(1, 2)).T if transposed else ranks.step(gradients)
    assert relative(found @ sharp, gradients.mean(0) @ sharp) < 0.35
    others = np.eye(n) - sharp @ sharp.T
    assert relative(found @ others, gradients.mean(0) @ others) > 0.8, "the rest comes later"


@pytest.mark.medium
@pytest.mark.parametrize("size", [2, 3])
def test_rows_and_columns_move_only_while_some_rank_uses_them(size):
    rng, ranks = np.random.default_rng(0), Ranks(size)
    for step in range(20 + IDLE_STEPS):
        gradients = rng.standard_normal((size, *SHAPE))
        gradients[:, :80], gradients[:, :, 5] = 0, 0
        gradients[1, 3, 6:] = step < 20  # one rank uses it for a while
        gradients[0, 4, 6:] = step >= 40
        found = ranks.step(gradients)
        assert not found[5:80].any()
        assert not found[:, 5].any()
        assert step >= 20 or found[3].any()
        assert found[4].any() == (step >= 40)
    assert not found[3].any()


@pytest.mark.medium
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("factor", [1e-3, 1e-12])
@pytest.mark.parametrize("late", [False, True])
def test_a_phase_with_a_far_smaller_loss_is_not_drowned(size, factor, late):
    rng, ranks = np.random.default_rng(0), Ranks(size, late=late)
    for step in range(40):
        gradients = rng.standard_normal((size, *SHAPE)) * (factor if step >= 20 else 1)
        ratio = np.linalg.norm(ranks.step(gradients)) / np.linalg.norm(gradients.mean(0))
        only_low_rank = late and step in (10, 20, 21)  # after the warm-up and the fall
        assert (0.3 if only_low_rank else 0.5) < ratio < (6 if 20 <= step < 35 else 2)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("spoilt", [np.nan, np.inf, 3e38])
@pytest.mark.parametrize("at", [slice(0, 2), slice(-2, None)], ids=["matrix", "vector"])
def test_an_overflow_reaches_all_and_leaves_no_trace(size, spoilt, at):
    rng, ranks = np.random.default_rng(0), Ranks(size, [SHAPE, (9,)], start=3)
    for step in range(8):
        gradients = rng.standard_normal((size, ranks.n))
        if step in (0, 5):
            gradients[1, at] = spoilt
        found = ranks.step(gradients)
        assert not np.isfinite(found[at]).any() if step in (0, 5) else abs(found).max() < 20
        assert all(np.isfinite(one).all() for mean in ranks.means for one in mean.state().values())


@pytest.mark.parametrize("size", [2, 3])
def test_ranks_that_differ_in_one_bit_are_told(size):
    ranks, gradients = Ranks(size), np.random.default_rng(0).standard_normal((size, *SHAPE))
    ranks.step(gradients)
    ranks.means[1].state()["0 columns basis"].view(np.int32)[0, 0, 0] ^= 1
    with pytest.raises(CollectiveMismatch, match="unequal mean gradients"):
        ranks.step(gradients)
