"""The algorithms for bits and choices, and when they are the default."""

from functools import partial

import numpy as np
import pytest

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics import Binary, Categorical, Integer, Permutation, Real, Space, make
from paropt_hpc.metaheuristics.settings.config import load_saved

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())
BITS = {"b": Binary(30)}
MIXED = {"c": Categorical([3, 0, 5, 1]), "x": Real(-5, 5, size=4), "b": Binary(2)}
SMALL = {"c": Categorical([3, 0, 5]), "i": Integer(1, 9, log=True), "x": Real(0, 0.3, step=0.1)}
CASES = [("fresh-ga", BITS, {}), ("box-cmaes", MIXED, {"learn_choices": True})]


def squares(point):
    return sum(np.square(one, dtype=float).sum() for one in point.values())


@pytest.mark.parametrize("size", [1, 16, 200])
def test_each_point_of_a_small_space_comes_once(size):
    ga, seen = make("fresh-ga", space := Space(SMALL), population=size), []
    ga.start_from(space.upper)
    while not ga.done:
        x = ga.ask()
        assert len(x) == min(size, 108 - len(seen))
        seen += map(tuple, space.vectors(x))
        ga.tell(x, np.where(x[:, 0] == 1, np.nan, x.sum(axis=1)))
    assert len(seen) == len({*seen}) == 108


@pytest.mark.medium
def test_a_raised_budget_tries_the_rest_of_a_generation(tmp_path):
    for budget in 70, 500:
        found = minimize(squares, SMALL, None, budget, "fresh-ga", folder=tmp_path, resume=True)
    assert (found.nfev, found.message) == (108, "all points have been evaluated")


@pytest.mark.medium
@pytest.mark.parametrize(("name", "variables", "options"), CASES)
def test_it_restarts_and_resumes_with_failures_constraints_and_immigrants(name, variables, options):
    new = partial(make, name, space := Space(variables), population=16, **options)
    whole = new()
    for generation in range(90):
        if generation == 3:
            whole.inject(space.upper[None], [99])
        (resumed := new()).load_state_dict(whole.state_dict())
        for one in whole, resumed:
            x = space.vectors(one.ask())
            one.tell(one.ask(), np.where(x[:, -2], (x**2).sum(1).round(), np.nan), 1 - x[:, -1])
        np.testing.assert_equal(resumed.state_dict(), state := whole.state_dict())
    assert (whole.best_f, whole.best_violation) == (2, 0)
    assert state.get("run") or state["growth"] > 1


@pytest.mark.parametrize(("variables", "rounds"), [(BITS, 20), (MIXED, 70)])
def test_the_default_needs_few_rounds(variables, rounds):
    assert minimize(squares, variables, None, 16 * rounds, parallel=16, target=1e-6).fun <= 1e-6


@pytest.mark.medium
@pytest.mark.parametrize(("bits", "more"), [(32, {}), (18, {"x": Real(-5, 5, size=9)})])
def test_it_improves_a_start_whose_surroundings_fail_and_survives_a_restart(bits, more):
    def cost(point):
        return round(squares(point)) if point["b"][:16].all() else np.nan

    assert (
        minimize(cost, {"b": Binary(bits), **more}, {"b": [1] * bits}, 3000, parallel=32).fun == 16
    )


@pytest.mark.parametrize(
    ("variables", "keys", "name"),
    [
        (BITS, {}, "fresh-ga"),
        (MIXED, {}, "box-cmaes"),
        (MIXED | BITS, {}, "fresh-ga"),
        (BITS | {"p": Permutation(3)}, {}, "ga"),
        (BITS, {"parallel": None}, "fresh-ga"),
        (BITS, {"noisy": True}, "ga"),
        (MIXED, {"atol": 1}, "ga"),
        (BITS, {"maxiter": 2}, "ga"),
        (BITS, {"options": {"population": 4}}, "fresh-ga"),
        (BITS, {"options": {"elite": 2}}, "ga"),
    ],
)
def test_the_default(variables, keys, name):
    assert minimize(squares, variables, None, 8, **{"parallel": 4} | keys).method == name


@pytest.mark.medium
@pytest.mark.parametrize(
    ("method", "noisy", "is_set"),
    [("auto", True, True), ("auto", False, False), ("box-cmaes", True, False)],
)
def test_only_an_automatic_noisy_search_learns_slowly(tmp_path, method, noisy, is_set):
    keys = {"parallel": 4, "asynchronous": True, "noisy": noisy, "folder": tmp_path}
    minimize(sum, [(0, 1)] * 2, None, 20, method, **keys)
    assert ("noisy" in load_saved(tmp_path).algorithm.options()) == is_set


def test_errors_name_what_to_use():
    with pytest.raises(ConfigError, match="method must be one of box-cmaes, fresh-ga, shared-sa"):
        minimize(squares, BITS, method="genetic")
    with pytest.raises(ConfigError, match="use 'shared-sa'"):
        make("fresh-ga", Space(Permutation(4)))
    with pytest.raises(ConfigError, match="use 'fresh-ga'"):
        make("box-cmaes", Space(BITS), learn_choices=True)
