"""A user's moves, mutations and crossovers."""

import random
import sys
from functools import partial

import numpy as np
import pytest

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics import Binary, Integer, Permutation, Real, Space, make
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig

N = 10
minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())


def disorder(x):
    return ((x - np.arange(N)) ** 2).sum(-1)


def in_place(x, rng):
    i, j = int(rng.random() * N), int(rng.random() * N)
    x[i], x[j] = x[j], x[i]


def copying(x, rng):
    i, j, y = int(rng.random() * N), int(rng.random() * N), x.copy()
    y[i], y[j] = x[j], x[i]
    return y


def with_change(x, rng):
    i, j = int(rng.random() * N), int(rng.random() * N)
    x[i], x[j] = x[j], x[i]
    return 2 * (i - j) * (x[j] - x[i])


def searched(move, evaluations=400, **arguments):
    options = {"move": move}
    return minimize(disorder, Permutation(N), None, evaluations, options=options, **arguments)


@pytest.mark.medium
@pytest.mark.parametrize("move", [in_place, copying, with_change])
@pytest.mark.parametrize(("maximize", "best"), [(False, 0), (True, 330)])
def test_each_form_of_a_move_finds_the_optimum(move, maximize, best, caplog):
    found = searched(move, maximize=maximize, target=best)
    assert (found.method, found.fun) == ("shared-sa", best)
    assert "should return" not in caplog.text


def test_a_wrong_change_is_reported_once_and_the_value_is_true(caplog):
    found = searched(lambda x, rng: -with_change(x, rng), 40)
    assert caplog.text.count("should return the new value minus the old one") == 1
    assert found.fun == disorder(found.x)


@pytest.mark.medium
def test_walks_meet_a_constraint_that_the_move_ignores():
    chain = make("shared-sa", Space(Permutation(N)), move=with_change, walk=200, cycle=800)
    for _ in range(100):
        x = chain.ask()
        chain.tell(x, disorder(x), 9 - x[:, 0])
    assert chain.best_x.tolist() == [9, *range(9)]


def test_all_points_derive_from_the_guess():
    counts = set()

    def cost(x):
        counts.add(x.sum())
        return disorder(x)

    minimize(cost, Binary(N), np.arange(N) < 4, evaluations=40, options={"move": in_place})
    assert counts == {4}


def test_a_move_gets_numbers_in_their_units_and_within_their_bounds():
    def halve(x, rng):
        x[rng.integers(3)] //= 2

    variable = Integer(3, 99, size=3, log=True)
    assert minimize(np.sum, variable, [99] * 3, options={"move": halve}, target=9).fun == 9


@pytest.mark.parametrize(
    ("move", "text"),
    [
        (lambda x, rng: random.shuffle(x), "from its argument rng"),
        (lambda x, rng: x * 0, "each number of a permutation once"),
        (lambda x, rng: x[1:], "one vector of 10 numbers"),
        (lambda x, rng: (x, 0.0), "one vector of 10 numbers"),
        (lambda x, rng: 0.0 if rng.random() < 0.5 else None, "always returns its change"),
        (lambda x: x, r"must take \(x, rng\)"),
        ("swap", "module:function"),
    ],
)
def test_mistakes_are_named(move, text):
    with pytest.raises(ConfigError, match=text):
        searched(move)


@pytest.mark.medium
@pytest.mark.parametrize(("option", "name"), [("move", "shared-sa"), ("order_mutation", "ga")])
def test_settings_name_a_function(tmp_path, monkeypatch, option, name):
    source = "def cost(x): return x['a'] @ range(9)\ndef sort(x, rng): x[::-1].sort()\n"
    (tmp_path / "sorting_model.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    config = SearchConfig(
        objective={"function": "sorting_model:cost"},
        space={"a": {"kind": "permutation", "size": 9}},
        algorithm={option: "sorting_model:sort"},
        budget={"evaluations": 40},
    ).resolved()
    assert config.algorithm.name == name
    assert minimise(config, SerialCommunicator())["best_f"] == 84


@pytest.mark.medium
@pytest.mark.parametrize("move", [in_place, copying, with_change])
def test_a_compiled_move_gives_the_same_points_without_the_interpreter(move):
    compiled = pytest.importorskip("numba").njit(move)
    options = {"population": 50, "walk": 30 if move is with_change else None}
    slow, fast = (
        make("shared-sa", Space(Permutation(N)), move=one, **options) for one in (move, compiled)
    )
    for chain in (slow, fast):
        chain.advance(disorder, 5)
    called = []
    sys.setprofile(lambda frame, event, _: called.append(frame.f_code.co_name))
    try:
        x = fast.ask()
    finally:
        sys.setprofile(None)
    np.testing.assert_array_equal(x, slow.ask())
    assert move.__name__ not in called


@pytest.mark.parametrize(
    ("variable", "prefix"),
    [
        (Permutation(N), "order_"),
        (Permutation(N), ""),
        (Real(0, 9, size=N), ""),
        (Integer(0, 9, size=N), ""),
    ],
)
def test_ga_applies_only_the_operators_of_the_user(variable, prefix):
    options = {
        f"{prefix}crossover": lambda first, second, rng: np.arange(N)[::-1],
        f"{prefix}mutation": lambda x, rng: x[::-1],
        "crossover_rate": 1,
        "population": 7,
    }
    found = minimize(disorder, variable, options=options, maxiter=2)
    assert (found.method, found.fun, found.nfev) == ("ga", 0, 8)


def test_an_operator_that_would_never_run_is_refused():
    with pytest.raises(ConfigError, match="there is no permutation"):
        make("ga", Space(Binary(N)), order_mutation=in_place)
