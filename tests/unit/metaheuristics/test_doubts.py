"""A search that reports a success warns if it may have missed what was wanted."""

import logging
from ast import literal_eval

import pytest

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import ALGORITHMS, SAMPLERS, Integer, Real
from paropt_hpc.metaheuristics._schedules import LENGTHS, scheduled_base


def bowl(x):
    return ((x - 1.5) ** 2).sum() + 1


@pytest.fixture
def search(caplog):
    def search(f=bowl, bounds=((-5, 9),), **settings):
        caplog.clear()
        result = minimize(f, list(bounds), comm=SerialCommunicator(), **settings)
        said = [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]
        return result, "\n".join(said)

    return search


@pytest.mark.parametrize("settings", [{}, {"parallel": 4}, {"asynchronous": True}], ids=str)
def test_the_default_budget_is_named_if_it_ends_a_search_short_of_its_target(search, settings):
    result, said = search(target=0.5, **settings)
    assert result.success
    assert f"default budget of {result.nfev} evaluations" in said
    assert "at 1, short of the target 0.5; to search longer, set evaluations" in said


def test_the_target_of_a_maximization_is_missed_from_below(search):
    assert "at -1, short of" in search(lambda x: -bowl(x), target=0, maximize=True)[1]
    assert not search(lambda x: -bowl(x), target=-2, maximize=True)[1]


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"target": 1.5},
        {"target": 0.5, "evaluations": 1000},
        {"target": 0.5, "maxiter": 3},
        {"target": 0.5, "callback": lambda intermediate_result: True},
    ],
    ids=["no target", "reached", "own budget", "own generations", "callback"],
)
def test_other_endings_get_no_warning(search, settings):
    assert not search(**settings)[1]


@pytest.mark.parametrize(
    ("bounds", "x0"),
    [((-1e20, 1e20), 1), ((-1e20, 1e20), 0), ((0, 1e30), 5), ((-1e10, 1e10), 1e-6)],
    ids=str,
)
def test_bounds_that_cannot_resolve_the_guess_are_named(search, bounds, x0):
    result, said = search(bounds=[(0, 3), bounds], x0=[1, x0], evaluations=50)
    assert result.success
    assert said.count("of x1 are too wide: near the start") == 1


def test_bounds_that_cannot_resolve_the_result_are_named(search):
    assert "too wide: near the result" in search(bounds=[(-1e20, 1e20)], evaluations=2000)[1]


@pytest.mark.parametrize(
    ("bounds", "x0"),
    [((-1e9, 1e9), 1), ((0, 1e20), 1e18), ((-5, 5), 1e-17), (Real(1e-20, 1e20, log=True), 1)],
    ids=str,
)
def test_bounds_that_suit_the_guess_get_no_warning(search, bounds, x0):
    assert not search(bounds=[bounds], x0=[x0], evaluations=50)[1]


def test_wide_bounds_that_resolve_every_integer_get_no_warning(search):
    assert not search(bounds=[Integer(0, 10**12)], x0=[1], evaluations=50)[1]


def test_the_result_decides_about_a_start_at_a_bound_of_zero(search):
    call = {"bounds": [(0, 1e20)], "x0": [0], "evaluations": 100}
    assert not search(lambda x: bowl(x / 1e18), **call)[1]
    assert search(**call)[1].count("too wide: near the result 0") == 1


@pytest.mark.parametrize("base", ["sa", "lshade", "shared-sa"])
def test_a_subclass_is_told_the_length_of_its_schedule(search, base, monkeypatch):
    kind = type("Mine", (type("Between", (ALGORITHMS[base],), {}),), {"name": "mine"})
    monkeypatch.setitem(ALGORITHMS, "mine", kind)
    said = search(method="mine", evaluations=400)[1]
    assert f"'mine' derives from {base!r}" in said
    options = literal_eval(said[said.index("{") : said.index("}") + 1])
    assert LENGTHS[base] in options
    result, said = search(method="mine", evaluations=400, options=options)
    assert result.fun < 1.001
    assert not said


def test_only_a_subclass_without_a_length_of_its_own_loses_a_schedule(monkeypatch):
    class Own(ALGORITHMS["sa"]):
        def __init__(self, space, *, seed=0, steps=77):
            super().__init__(space, seed=seed, steps=steps)

    assert not any(map(scheduled_base, [*ALGORITHMS, *SAMPLERS, "unknown"]))
    monkeypatch.setitem(ALGORITHMS, "own", Own)
    monkeypatch.setitem(ALGORITHMS, "plain", type("Plain", (ALGORITHMS["de"],), {}))
    monkeypatch.setitem(SAMPLERS, "mine", type("Mine", (SAMPLERS["tpe-cmaes"],), {}))
    assert [*map(scheduled_base, ["own", "plain", "mine"])] == [None, None, "tpe-cmaes"]
