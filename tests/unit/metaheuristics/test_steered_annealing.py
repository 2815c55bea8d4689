"""Annealing with a fitted schedule, on functions that are not plain bowls."""

import math

import numpy as np
import pytest
from scipy.optimize import LinearConstraint, NonlinearConstraint
from suite_grids import mostly_slow

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics import Binary, Categorical, Integer, Permutation, Real, Space, make
from paropt_hpc.metaheuristics.algorithms.temperature import temperature_for

BOX = [(-5, 5)] * 3


def bowl(x):
    return ((x - 1) ** 2).sum(axis=0)


def anneal(f, bounds=BOX, evaluations=300, **keys):
    comm = SerialCommunicator()
    return minimize(f, bounds, evaluations=evaluations, method="sa", comm=comm, **keys)


@pytest.mark.parametrize("share", [0.001, 0.1, 0.8])
@pytest.mark.parametrize("unit", [1e-200, 1, 1e200])
def test_the_temperature_accepts_a_share_of_the_rises_below_the_penalties(share, unit):
    rises = unit * np.geomspace(1, 100, 20)
    temperature = temperature_for(np.append(rises, [1e10 * unit] * 200), share)
    assert np.exp(-rises / temperature).mean() == pytest.approx(share, rel=0.03)
    assert temperature_for(rises + 1e10 * unit, share) == 0


@pytest.mark.medium
@pytest.mark.parametrize(
    ("f", "keys"),
    [
        (lambda x: np.squeeze(bowl(x)), {"vectorized": True}),
        (bowl, {"callback": lambda x, convergence: convergence > 1}),
        (lambda x: bowl(x) if (x > -5).all() else math.nan, {"x0": [-5] * 3}),
        (lambda x: bowl(x) if 0 < abs(x - 1.02).max() < 0.1 else math.nan, {"x0": [1.02] * 3}),
        (lambda x: bowl(x) if x[0] + x[1] < 3 else 1e10, {}),
    ],
)
def test_a_small_budget_reaches_the_bottom(f, keys):
    result = anneal(f, **keys)
    assert (result.nfev, result.failures.get("raised")) == (300, None)
    assert result.fun < 1e-5


@pytest.mark.medium
@pytest.mark.parametrize(
    "options",
    mostly_slow([{}, {"population": 8}, {"cooling": "lundy-mees"}], but=[0]),
)
@pytest.mark.parametrize("penalty", [lambda x: 1e10, lambda x: 1e8 * (1 + x @ x), lambda x: 1e4])
def test_a_penalty_melts_no_seed(options, penalty):
    def f(x):
        return bowl(x) if x[0] + x[1] < 3 else penalty(x)

    assert max(anneal(f, BOX, 2400, seed=i, options=options).fun for i in range(4)) < 1e-3


@pytest.mark.medium
def test_few_seeds_end_in_the_wrong_region():
    product = NonlinearConstraint(lambda x: x[0] * x[1], 4, np.inf)
    found = [anneal(bowl, BOX, 500, constraints=product, seed=i).fun for i in range(20, 32)]
    assert sum(value > 17 for value in found) <= 1


@pytest.mark.medium
@pytest.mark.parametrize("items", [Binary(40), Integer(0, 1, size=40)])
def test_a_constraint_does_not_freeze_a_knapsack(items):
    weights, values = np.random.default_rng(8).integers(10, 100, (2, 40))
    best = np.zeros(600)  # for each capacity
    for weight, value in zip(weights, values, strict=True):
        best[weight:] = np.maximum(best[weight:], best[:-weight] + value)
    fits = LinearConstraint(weights[None], 0, len(best) - 1)
    result = anneal(lambda x: values @ x, items, 2000, constraints=fits, maximize=True)
    assert result.fun > 0.95 * best[-1]


@pytest.mark.medium
def test_a_good_start_does_not_melt():
    cities = np.random.default_rng(0).random((80, 2)) @ [1, 1j]
    start = [0]
    while len(start) < len(cities):
        start += [next(i for i in abs(cities - cities[start[-1]]).argsort() if i not in start)]

    def length(tour):
        return abs(cities[tour] - cities[np.roll(tour, 1)]).sum()

    assert anneal(length, Permutation(80), 4000, x0=start).fun < 0.98 * length(start)


@pytest.mark.medium
@pytest.mark.parametrize("cooling", ["steered", "geometric"])
def test_a_new_object_continues_from_any_generation(cooling):
    kinds = Real(0, 1), Integer(1, 99, log=True), Binary(3), Categorical("abc"), Permutation(4)
    space = Space(dict(zip("abcde", kinds, strict=True)))

    def new():
        return make("sa", space, cooling=cooling, steps=50, population=3, starts=8)

    whole, resumed = new(), new()
    for _ in range(80):
        state, resumed = resumed.state_dict(), new()
        resumed.load_state_dict(state)
        for one in (whole, resumed):
            one._paropt_fit_to_budget(3000, 3000)
            x = one.ask()
            one.tell(x, x @ np.arange(space.dimension), 0.2 - x[:, 0])
        np.testing.assert_equal(resumed.state_dict(), whole.state_dict())
        np.testing.assert_array_equal(space.clip(x), x)
    assert whole.state_dict()["temperatures"].all()


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"starts": 3}, "population must be from 1 to starts, 3, got 20"),
        ({"cooling": "steered", "end_temperature": 1.0}, "finds its own temperatures"),
    ],
)
def test_wrong_options(options, text):
    with pytest.raises(ConfigError, match=text):
        make("sa", BOX, **options)
