"""Which courses of the parameters count as divergence."""

import numpy as np
import pytest

from paropt_hpc.gossip.divergence import Divergence

START = np.random.default_rng(0).standard_normal(1024)


def noise(step, n=START.size):
    return np.random.default_rng([1, step]).standard_normal(n)


def found_in(update, steps=200, start=START, mix=lambda x: x):
    """Return the step in which divergence is found, or 0; the state is reloaded in every step."""
    watch, x, due = Divergence({}), start, 1
    for step in range(1, steps + 1):
        watch = Divergence(watch.state_dict())
        with np.errstate(over="ignore"):
            x = update(x, step)
        if watch.result is not None:
            watch.note_input(x)
        x = mix(x)
        if step == due:
            watch.look(x, step)
            due = watch.next_look(step)
        if watch.is_found:
            return step
    return 0


def rotated(x, angle):
    return (x.view(complex) * np.exp(1j * angle)).view(float)


@pytest.mark.parametrize("unit", [1e-200, 1, 1e200])
@pytest.mark.parametrize(
    "update",
    [
        lambda x, step: -1.1 * x,
        lambda x, step: 1.1 * rotated(x, 0.5),
        lambda x, step: 0.4 * x + np.sign(noise(step)) * np.roll(x, step),
    ],
    ids=["flipping", "oscillating", "noisy"],
)
def test_overshoot_is_found_before_it_has_grown_300_fold(update, unit):
    assert 0 < found_in(update, start=unit * START) < 60


def test_momentum_may_delay_the_opposition():
    """The updates are at right angles to the parameters, and the mixing blurs their direction."""

    def update(x, step):
        return x + 0.6 * rotated(x, np.pi / 2) + 0.8 * np.sign(noise(step)) * np.roll(x, step)

    assert 0 < found_in(update, mix=lambda x: 0.78 * x) < 80


def test_growth_in_one_direction_is_found_only_beyond_any_warm_up():
    assert found_in(lambda x, step: 2.1 * x) == 41


def test_a_single_parameter_is_found_later():
    assert found_in(lambda x, step: -2.1 * x, start=np.ones(1)) == 15


def test_late_divergence_is_found_soon():
    assert 2000 < found_in(lambda x, step: -1.5 * x if step > 2000 else x, 2100) < 2050


@pytest.mark.parametrize("fault", [np.inf, np.nan])
def test_entries_that_stop_being_finite_count_but_a_mask_does_not(fault):
    masked = np.where(START > 2, fault, START)
    assert not found_in(lambda x, step: masked)
    assert found_in(lambda x, step: masked if step > 5 else START)
    assert found_in(lambda x, step: np.full(9, fault)) == 1


@pytest.mark.parametrize(
    "rate",
    [
        lambda t: t / 200,
        lambda t: min(1, 1.3**t / 1e8),
        lambda t: 1e-6 if t < 30 else 1,
        lambda t: t > 50,
    ],
    ids=["linear", "exponential", "jump", "zero at first"],
)
def test_a_warm_up_from_zero_is_no_divergence(rate):
    def update(x, step):
        return x + 0.3 * rate(step) * (START + 3 * noise(step) - x)

    assert not found_in(update, start=0 * START)


def test_growing_noise_that_the_mixing_removes_is_no_divergence():
    assert not found_in(lambda x, step: x + 1.2**step * noise(step), 80, 0 * START, lambda x: x / 3)


def test_other_weights_that_are_loaded_twice_are_no_divergence():
    assert not found_in(lambda x, step: -100 * x if step in (20, 90) else x)


def test_a_calm_run_is_rarely_looked_at():
    watch = Divergence({})
    watch.look(START, 1)
    assert watch.next_look(1000) == 1031
