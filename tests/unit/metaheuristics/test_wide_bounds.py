"""Bounds that stand for infinity."""

from functools import partial

import numpy as np
import pytest

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Real, Space
from paropt_hpc.metaheuristics.folder import read_evaluations
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig, load_saved
from paropt_hpc.metaheuristics.settings.variables import guess_row
from paropt_hpc.metaheuristics.variables import slope

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())
BEST = np.array([3.3, -2.2])
HUGE = [(-1e20, 1e20)] * 2


def bowl(x):
    return ((x - BEST) ** 2).sum()


@pytest.mark.parametrize(
    ("bounds", "x0"),
    [
        (HUGE, None),
        (HUGE, [1, 0]),
        ([(2, 1e30), (-1e15, 0)], None),
        (Real(-1e100, 1e100, size=2), [1, 1]),
        (Space.box([0, -1e20], [5, 1e20]), None),
    ],
)
def test_the_minimum_is_found(bounds, x0):
    np.testing.assert_allclose(minimize(bowl, bounds, x0, 1000).x, BEST, atol=1e-6)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("bounds", "best"),
    [((-1e20, 1e20), [1e18, -2e18, 3e18, -4e18]), ((0, 1e19), [1e17, 2e17, 3e17, 4e17, 5e17])],
)
def test_a_large_minimum_is_found_too(bounds, best, seed):
    result = minimize(lambda x: ((x / best - 1) ** 2).sum(), [bounds] * len(best), seed=seed)
    np.testing.assert_allclose(result.x, best, rtol=1e-6)


@pytest.mark.parametrize("high", [10, 1e20, 1e300])
def test_the_scale_keeps_values_and_knows_its_slope(high):
    variable, values = Real(-high, high, asinh=True), np.array([-high, -2.5, 1e-9, high / 4])
    rows = variable.encode(values)
    np.testing.assert_allclose(variable.decode(rows), values, rtol=1e-11)
    assert variable.decode(variable.encode(variable.decode(rows))).tolist() == [
        *variable.decode(rows)
    ]
    steps = variable.encode(values * (1 + 1e-6)) - rows
    np.testing.assert_allclose(slope(variable, values) * steps, values * 1e-6, rtol=1e-4)


@pytest.mark.parametrize(
    "name", ["auto", "eigen-pso", pytest.param("tpe-cmaes", marks=pytest.mark.medium)]
)
def test_settings_get_the_scale_too_and_the_table_has_the_values(name, tmp_path):
    config = SearchConfig(
        objective={"function": f"{__name__}:bowl", "rows": True},
        space={"x": {"low": -1e20, "high": 1e20, "size": 2}},
        algorithm={"name": name},
        budget={"evaluations": 300 if "tpe" in name else 1500},
        run={"dir": str(tmp_path), "evaluations": "auto" if "tpe" in name else True},
    )
    assert minimise(config, SerialCommunicator())["best_f"] < 20
    columns, records = read_evaluations(tmp_path)
    assert all(bowl(columns.space.vectors(one.row)) == one.values[0] for one in records)


@pytest.mark.parametrize(("x0", "asinh"), [(None, True), ([1, 1], True), ([1e18, -1e18], False)])
def test_a_guess_of_their_size_keeps_bounds_linear_also_when_resumed(x0, asinh, tmp_path):
    for guess in x0, None:
        minimize(bowl, HUGE, guess, 18, folder=tmp_path, resume=True)
        assert load_saved(tmp_path).space["x0"].asinh is asinh


def test_a_run_that_was_stored_on_a_linear_scale_keeps_it(tmp_path, monkeypatch):
    with monkeypatch.context() as old:
        old.setattr("paropt_hpc.metaheuristics.variables._WIDE", np.inf)
        whole = minimize(bowl, HUGE, None, 90)
        minimize(bowl, HUGE, None, 45, folder=tmp_path)
    assert minimize(bowl, HUGE, None, 90, folder=tmp_path, resume=True).fun == whole.fun


def test_a_guess_is_read_without_scanning_the_names_for_each_variable():
    class Unscannable(tuple):
        __contains__ = None

    space = Space({name: Real(0, 1) for name in "abc"})
    space.names = Unscannable(space.names)
    assert guess_row(space, [0.1, 0.2, 0.3], "x0").tolist() == [0.1, 0.2, 0.3]
