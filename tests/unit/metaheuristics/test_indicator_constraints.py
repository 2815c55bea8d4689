"""Constrained searches of reals and bits, in which a bit may or may not switch a constraint."""

from functools import partial

import numpy as np
import pytest
from scipy.optimize import LinearConstraint, NonlinearConstraint, rosen

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Binary, Categorical, Integer, Real, Space, make
from paropt_hpc.metaheuristics.algorithms.indicator_constraints import Indicators
from paropt_hpc.metaheuristics.settings.config import load_saved

minimize = partial(paropt_hpc.minimize, parallel=16, vectorized=True, comm=SerialCommunicator())
WANTED, CHARGES = np.array([[3.0], [2.0], [1.0]]), np.array([4.0, 6.0, 3.0])
ONLY_IF_ON = LinearConstraint(np.hstack([np.eye(3), -5 * np.eye(3)]), -np.inf, 0)
BITS = pytest.mark.parametrize("bit", [Binary(), Integer(0, 1)])


def charged(x):
    """Only the first real is worth its charge, so the minimum is 4 + 2 ** 2 + 1 ** 2."""
    return ((x[:3] - WANTED) ** 2).sum(axis=0) + CHARGES @ x[3:]


@pytest.mark.medium
def test_a_bit_beside_a_constraint():
    ball = NonlinearConstraint(lambda x: (x[:3] ** 2).sum(axis=0), 0, 5)
    bounds = [(-2, 2)] * 3 + [Binary()]
    found = minimize(lambda x: rosen(x[:3]) + x[3], bounds, None, 2500, constraints=ball)
    assert found.fun < 1e-15


@pytest.mark.medium
@BITS
def test_bits_that_switch_reals_off(bit):
    found = minimize(charged, [(0, 5)] * 3 + [bit] * 3, None, 2000, constraints=ONLY_IF_ON)
    assert found.x[1:].tolist() == [0, 0, 1, 0, 0]
    assert found.fun == pytest.approx(9)


@pytest.mark.medium
@BITS
def test_bits_that_confine_reals_to_a_band(bit):
    """A real at the edge of its band costs 0.75 ** 2, and a free one 3."""
    bands = NonlinearConstraint(lambda x: np.abs(x[:3]) - 10 * x[3:], -np.inf, 0.25)

    def cost(x):
        return ((x[:3] - 1) ** 2 + 3 * x[3:]).sum(axis=0)

    found = minimize(cost, [(-5, 5)] * 3 + [bit] * 3, None, 2000, constraints=bands)
    assert found.fun == pytest.approx(3 * 0.75**2, rel=0.02)


@pytest.mark.medium
def test_a_bonus_that_needs_a_real_in_a_band():
    band = NonlinearConstraint(lambda x: np.abs(x[0] - 2.25) - 10 * (1 - x[3]), -np.inf, 0.25)

    def cost(x):
        return ((x[:3] - 1) ** 2).sum(axis=0) - 3 * x[3]

    found = minimize(cost, [(-5, 5)] * 3 + [Binary()], None, 1500, constraints=band)
    assert found.fun == pytest.approx(1 - 3, abs=1e-3)


@pytest.mark.parametrize("population", [4, 13])
@pytest.mark.parametrize(("weight", "value", "breeds"), [(0, 1, 0), (1, 1, 1), (1, np.nan, 0)])
def test_only_flips_that_change_a_violation_take_generations(population, weight, value, breeds):
    space = Space({"x": Real(1, 2), "b": Binary()})
    one = make("box-cmaes", space, population=population, learn_choices=True, switches=True)
    for _ in range(8):
        x, b = space.vectors(one.ask()).T
        one.tell(one.ask(), value * x, x + weight * b)
    assert (one.state_dict()["pause"] >= 0) == breeds


def test_a_value_holds_what_all_its_feasible_points_had_on_one_bound():
    switches = Indicators(space := Space({"x": Real(1, 2, size=3), "c": Categorical(["a", "b"])}))
    holds = switches.learned(switches.unknown(), np.array([[1, 2, 1, 0], [1, 2, 2, 0]]))
    rows = np.repeat([[1.5, 1.5, 1.5, 0], [1.5, 1.5, 1.5, 1]], 100, axis=0)

    def moved(holds):
        held = switches.held(rows, holds, np.random.default_rng(0))
        return [[*np.unique(column)] for part in np.split(held, 2) for column in part.T[:3]]

    assert moved(holds) == [[1, 1.5], [1.5, 2], [1.5]] + [[1, 1.5, 2]] * 3  # "b" tries the bounds
    holds = switches.learned(holds, np.array([[1.2, 2, 1, 0]]))
    holds = switches.learned(holds, np.empty((0, space.dimension)))
    assert moved(holds)[:3] == [[1.5], [1.5, 2], [1.5]]


@BITS
def test_it_keeps_guess_and_immigrants_and_resumes_bitwise(bit):
    space = Space({"x": Real(1e-3, 5, log=True), "y": Real(0, 5), "b": bit})
    new = partial(make, "box-cmaes", space, population=12, learn_choices=True, switches=True)
    whole, guess, guest = new(), np.array([0.1, 0.2, 1]), np.array([[0.3, 0.4, 0]])
    whole.start_from(guess)
    assert whole.ask()[0].tolist() == guess.tolist()
    whole.tell(whole.ask(), np.arange(12.0))
    for generation in range(12):
        if generation == 8:
            whole.inject(guest, [99])
            assert whole.ask()[-1:].tolist() == guest.tolist()
        (resumed := new()).start_from(guess)
        resumed.load_state_dict(whole.state_dict())
        for one in whole, resumed:
            np.testing.assert_equal(space.clip(one.ask()), one.ask())
            x, y, b = space.vectors(one.ask()).T
            one.tell(one.ask(), x + y + b, np.maximum(y - 5 * b, 0))
        np.testing.assert_equal(resumed.state_dict(), whole.state_dict())
    assert whole.state_dict()["holds"][0, 1] == -1


@pytest.mark.parametrize(
    ("method", "options"), [("ga", {}), ("box-cmaes", {"learn_choices": True})]
)
def test_a_stored_search_keeps_its_algorithm_and_course(method, options, tmp_path):
    run = partial(minimize, charged, [(0, 5)] * 3 + [Binary()] * 3, constraints=ONLY_IF_ON)
    named = {"method": method, "options": options | {"population": 16}}
    run(target=25, evaluations=160, folder=tmp_path, **named)
    resumed = run(evaluations=160, folder=tmp_path, resume=True)
    assert not hasattr(load_saved(tmp_path).algorithm, "switches")
    assert (resumed.method, resumed.fun) == (method, run(evaluations=160, **named).fun)
