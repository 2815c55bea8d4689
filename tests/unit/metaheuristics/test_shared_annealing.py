"""Annealing with one shared chain, and when it is the default."""

import pickle
import sys
from functools import partial

import numpy as np
import pytest

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics import AdaptivePenalty, Binary, Permutation, Real, Space, make
from paropt_hpc.metaheuristics.algorithms.temperature import next_temperature
from paropt_hpc.metaheuristics.settings.config import SearchConfig, load_saved

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())


def circle(x):
    """Return the lengths of tours of points on a circle, relative to the shortest."""
    n = x.shape[-1]
    return np.abs(np.sin(np.pi * (x - np.roll(x, 1, -1)) / n)).sum(-1) / (n * np.sin(np.pi / n))


def annealed(cost, variable, evaluations, violation=lambda x: None, guess=None, **options):
    chain = make("shared-sa", Space(variable), cycle=evaluations, **options)
    if guess is not None:
        chain.start_from(guess)
    while chain.evaluations < evaluations:
        x = chain.ask()
        chain.tell(x, cost(x), violation(x))
    return chain


@pytest.mark.parametrize("last", [0, 1, 1e30])
@pytest.mark.parametrize("share", [0.15, 1e-3, 1e-6])
def test_the_temperature_accepts_the_planned_share(share, last):
    rises = np.append(np.geomspace(1e-3, 10, 500), [1e10] * 500)
    accepted = np.exp(-rises / next_temperature(share, rises, last)).mean()
    assert accepted == pytest.approx(share, rel=0.03)


def test_it_learns_that_swaps_suit_an_assignment():
    costs = np.random.default_rng(0).random((60, 60))
    chain = annealed(lambda x: costs[range(60), x.astype(int)].sum(1), Permutation(60), 4000)
    reversals, _, swaps, *_ = chain.state_dict()["tries"]
    assert swaps > 2 * reversals


def test_a_generation_gains_more_than_one_move():
    assert annealed(lambda x: x.sum(1), Binary(1000), 4000).best_f < 200


@pytest.mark.parametrize("penalty", [0, 1e10, sys.float_info.max, np.nan])
def test_penalties_and_failures(penalty):
    def cost(x):
        return circle(x) + np.where(x[:, 0] == 7, 0, penalty)

    assert annealed(cost, Permutation(25), 5000).best_f == pytest.approx(1)


def test_every_element_is_tried_in_every_place():
    chain, seen = make("shared-sa", Space(Permutation(149))), np.zeros((149, 149), bool)
    for _ in range(3):
        seen[range(149), chain.ask().astype(int)] = True
        chain.advance(circle, 1)
    assert seen.all()


@pytest.mark.parametrize("constraints", [None, AdaptivePenalty()])
def test_an_equality_that_no_random_point_meets(constraints):
    chain = annealed(
        lambda x: x @ -np.arange(40), Binary(40), 5000, lambda x: abs(x.sum(1) - 3),
        constraints=constraints,
    )  # fmt: skip
    assert (chain.best_violation, chain.best_f) == (0, -(37 + 38 + 39))


@pytest.mark.parametrize("unit", [1, 5e-324])
def test_it_crosses_plateaus(unit):
    def cost(x):
        return unit * x.reshape(-1, 10, 3).any(2).sum(1)

    assert annealed(cost, Binary(30), 5000).best_f == 0


def test_a_good_start_is_improved():
    guess = np.arange(100)
    guess[::10], guess[1::10] = guess[::10] + 1, guess[1::10] - 1
    assert annealed(circle, Permutation(100), 3000, guess=guess).best_f < circle(guess) - 0.1


@pytest.mark.parametrize("population", [1, 12])
@pytest.mark.parametrize("variable", [Permutation(20), Binary(20)])
def test_it_resumes_bitwise_after_every_generation(variable, population):
    options = {"population": population, "cycle": 8 * population}
    whole = make("shared-sa", Space(variable), **options)
    for _ in range(20):
        x, resumed = whole.ask(), make("shared-sa", Space(variable), **options)
        resumed.load_state_dict(pickle.loads(pickle.dumps(whole.state_dict())))
        np.testing.assert_array_equal(resumed.ask(), x)
        for chain in (whole, resumed):
            chain.tell(x, circle(x), x[:, 0])
        np.testing.assert_equal(resumed.state_dict(), whole.state_dict())


def test_other_variables_need_a_move():
    with pytest.raises(ConfigError, match="got real, permutation; set its option move"):
        make("shared-sa", Space({"x": Real(0, 1), "order": Permutation(3)}))


@pytest.mark.parametrize(("evaluations", "generations"), [(200, 4), (600, 6)])
def test_the_default_has_the_generations_of_ga(evaluations, generations):
    found = minimize(circle, Permutation(40), evaluations=evaluations)
    assert (found.method, found.nit, found.nfev) == ("shared-sa", generations, evaluations)


@pytest.mark.parametrize(
    "given",
    [
        {"tol": 0.1}, {"atol": 0}, {"maxiter": 2}, {"popsize": 2}, {"noisy": True},
        {"options": {"population": 8}},
        {"options": {"order_mutation": "swap"}},
    ],
)  # fmt: skip
def test_arguments_that_keep_ga(given):
    assert minimize(circle, Permutation(6), evaluations=100, **given).method == "ga"


ORDER = {"kind": "permutation", "size": 9}


@pytest.mark.parametrize(
    ("tables", "name"),
    [
        ({}, "shared-sa"),
        ({"space": {"a": ORDER, "b": {"value": 1}}}, "shared-sa"),
        ({"space": {"a": ORDER, "b": ORDER}}, "ga"),
        ({"space": {"a": {"kind": "binary", "size": 9}}}, "fresh-ga"),
        ({"islands": {"count": 2}}, "ga"),
        ({"budget": {"evaluations": 300}}, "steady-ga"),
    ],
)
def test_the_default_of_a_file(tables, name):
    config = SearchConfig(**{"objective": {"function": "m:f"}, "space": {"a": ORDER}} | tables)
    assert config.resolved().algorithm.name == name


@pytest.mark.medium
@pytest.mark.parametrize("method", ["ga", "shared-sa"])
def test_a_stored_run_keeps_its_algorithm_and_schedule(tmp_path, method):
    minimize(circle, Permutation(20), evaluations=200, method=method, folder=tmp_path)
    stored = load_saved(tmp_path).algorithm
    found = minimize(circle, Permutation(20), evaluations=400, folder=tmp_path, resume=True)
    assert (found.method, load_saved(tmp_path).algorithm) == (method, stored)
