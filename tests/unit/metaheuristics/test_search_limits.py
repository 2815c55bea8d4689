"""Pools that mix up their results, the bound of the cache, and the limit of time."""

import importlib
import itertools
import threading
import tracemalloc
from functools import partial

import numpy as np
import pytest
from fake_clock import FakeClock

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, EvaluationError
from paropt_hpc.metaheuristics import (
    Budget,
    Integer,
    Real,
    Search,
    Space,
    Vectorised,
    make_islands,
    progress,
)
from paropt_hpc.metaheuristics.islands.cache import Cache
from paropt_hpc.metaheuristics.problem import point_keys
from paropt_hpc.metaheuristics.trials.dispatcher import Dispatcher

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())
minimise = importlib.import_module("paropt_hpc.metaheuristics.minimise")  # also a function
BOX = [(-5, 5)] * 2


def bowl(x):
    return float(((x - 1) ** 2).sum())


def test_results_that_another_thread_receives_reach_their_points(tmp_path):
    results, both = [], threading.Barrier(2)

    def swapping(function, items):
        (own,) = map(function, items)
        results.append(own)
        both.wait(20)
        (other,) = (one for one in results if one is not own)
        if both.wait(20) == 0:
            results.clear()
        both.wait(20)
        return [other]

    keys = {"workers": swapping, "parallel": 2, "asynchronous": True, "folder": tmp_path}
    minimize(bowl, BOX, None, 20, verify=False, **keys)  # this map serves only pairs of calls
    table = np.genfromtxt(tmp_path / "evaluations.csv", delimiter=",", names=True)
    assert len(table) == 20
    np.testing.assert_allclose(table["value"], (table["x0"] - 1) ** 2 + (table["x1"] - 1) ** 2)


def test_a_map_may_return_its_results_in_any_order():
    backwards = minimize(bowl, BOX, None, 60, workers=lambda f, items: map(f, items[::-1]))
    assert backwards.x.tolist() == minimize(bowl, BOX, None, 60).x.tolist()


@pytest.mark.parametrize("keys", [{}, {"parallel": 3, "asynchronous": True}])
def test_a_map_that_loses_results_is_named(keys):
    with pytest.raises(EvaluationError, match="the map in workers has not returned"):
        minimize(bowl, BOX, workers=lambda f, items: [], **keys)


@pytest.mark.parametrize(("variable", "again"), [(Real(0, 999), 1), (Integer(0, 999), 0)])
def test_the_cache_forgets_its_oldest_points_only_among_real_numbers(variable, again):
    space, objective = Space(variable), Vectorised(lambda x: x[:, 0])
    cache = Cache(space, objective, 10, bound=100)

    def evaluated(values):
        x = np.array(values, float)[:, None]
        return len(cache.complete(point_keys(space, x), lambda new: objective(x[new]))[2])

    assert [evaluated(range(first, first + 10)) for first in range(0, 300, 10)] == [10] * 30
    assert (evaluated([0, *range(200, 300)])) == again


@pytest.mark.parametrize(
    ("n", "keys", "bound"),
    [
        (2, {}, 1_000_000),
        (1500, {}, 1_500_000),
        (4, {"method": "pso", "parallel": 10_000}, 2_500_000),
    ],
)
@pytest.mark.medium
def test_the_cache_holds_the_default_budget(n, keys, bound, monkeypatch):
    bounds, prepare = [], Search._prepare
    monkeypatch.setattr(
        Search, "_prepare", lambda *given: bounds.append(given[1].max_known) or prepare(*given)
    )
    minimize(lambda x: x[0], [(0, 1)] * n, target=1, vectorized=True, **keys)
    assert bounds == [bound]


def patchy(x):
    if x[0] > 2:
        raise ValueError(f"too large: {x[0]}")
    return np.floor(bowl(x))


@pytest.mark.medium
@pytest.mark.parametrize("f", [patchy, lambda x: (patchy(x), x[1] ** 2)])
def test_a_sampler_forgets_its_oldest_evaluations_but_not_its_result(f, monkeypatch):
    def search():
        seen = []
        keys = {"outputs": np.size(f(np.zeros(2))), "asynchronous": True}
        result = minimize(f, BOX, None, 300, callback=lambda intermediate_result: seen.append(
            (intermediate_result.nfev, str(intermediate_result.fun))
        ), **keys)  # fmt: skip
        return str(result), seen

    # As in a real search, the result has room for fewer evaluations than the sampler remembers.
    monkeypatch.setattr("paropt_hpc.metaheuristics.history.latest_evaluations.MAX_NUMBERS", 60)
    whole, sizes, record = search(), [], Dispatcher._record

    def spy(manager, *ended, **running):
        record(manager, *ended, **running)
        sizes.append(max(len(manager.table.records), len(manager._suggestions._seen)))

    monkeypatch.setattr(Dispatcher, "_record", spy)
    monkeypatch.setattr(minimise, "MIN_KNOWN", 32)
    monkeypatch.setattr(minimise, "PER_VARIABLE", 1)
    assert search() == whole
    assert (len(sizes), min(sizes[32:]), max(sizes)) == (300, 32, 34)


@pytest.fixture
def clock(monkeypatch):
    return FakeClock(monkeypatch, progress)


@pytest.fixture
def slow(clock):
    return lambda x: clock.sleep(1) or bowl(x)


@pytest.mark.parametrize(("seconds", "generations"), [(0.1, 1), (7.9, 1), (8.1, 2), (20, 3)])
def test_no_generation_starts_after_the_time(slow, seconds, generations):
    seen = []
    keys = {"options": {"population": 8}, "callback": lambda x, convergence: seen.append(x)}
    result = minimize(slow, BOX, seconds=seconds, **keys)
    assert (result.nit, len(seen), result.message) == (generations, generations, "the time is up")


def test_the_time_of_a_callback_counts(clock):
    assert minimize(bowl, BOX, seconds=1.5, callback=lambda *_: clock.sleep(1)).nit == 2


def test_the_time_between_two_generations_counts(clock):
    (algorithm,) = make_islands("de", Space(Real(-5, 5, size=2)), 1, population=4)
    search = Search(SerialCommunicator(), algorithm, bowl)
    outcome = search.run(Budget(seconds=1), observer=lambda *_: clock.sleep(2))
    assert (outcome.generations, outcome.reason) == (1, "seconds")


def test_a_noisy_function_keeps_its_repeats(slow):
    assert minimize(slow, BOX, seconds=1, noisy=True, options={"population": 8}).nfev == 8 + 40


def test_the_objectives_are_counted_although_the_time_is_up(slow):
    result = minimize(lambda x: (slow(x), x[0]), BOX, seconds=1)
    assert (result.method, result.nit) == ("nsga2", 1)


@pytest.mark.parametrize(("seconds", "generations"), [(1, [1, 1]), (12, [3, 1]), (42, [10, 1])])
def test_no_other_island_goes_on_after_the_time(slow, seconds, generations):
    islands = make_islands("de", Space(Real(-5, 5, size=2)), 2, population=4)
    Search(SerialCommunicator(), islands, slow).run(Budget(seconds=seconds - 1e-3))
    assert [one.generation for one in islands] == generations


@pytest.mark.parametrize(
    ("method", "evaluations", "warns"),
    [("sa", None, True), ("shared-sa", None, True), ("lshade", 9000, True), ("de", None, False)],
)
def test_a_schedule_that_the_time_cuts_short_is_reported(slow, method, evaluations, warns, caplog):
    result = minimize(slow, BOX, None, evaluations, method, seconds=100)
    assert (f"set evaluations={result.nfev}," in caplog.text) == warns


def test_a_resumed_schedule_is_not_to_be_shortened(slow, tmp_path, caplog):
    for _ in range(2):
        caplog.clear()
        minimize(slow, BOX, None, 2000, "shared-sa", seconds=100, folder=tmp_path, resume=True)
    assert "resume it again" in caplog.text
    assert "set evaluations" not in caplog.text


@pytest.mark.medium
def test_the_bound_of_the_cache_needs_no_covariance_matrix():
    keys = {"parallel": 4, "asynchronous": True, "options": {"population": 8}}
    tracemalloc.start()
    try:
        minimize(lambda x: float(x @ x), [(-1, 2)] * (n := 2000), None, 4, "sep-cmaes", **keys)
        assert tracemalloc.get_traced_memory()[1] < 4 * n * n
    finally:
        tracemalloc.stop()


def test_a_finished_schedule_is_not_reported(slow, caplog):
    minimize(slow, BOX, method="shared-sa", options={"cycle": 40}, seconds=100)
    assert not caplog.text


@pytest.mark.parametrize(
    "bounds",
    [
        np.broadcast_to([0.0, 1.0], (1_000_001, 2)),
        itertools.repeat((0, 1)),
        Real(0, 1, size=10**9),
        {"a": (0, 1), "b": Real(0, 1, size=10**6)},
    ],
    ids=["array", "endless", "variable", "named"],
)
def test_too_many_variables_are_refused_before_any_is_built(bounds, monkeypatch):
    monkeypatch.setattr("paropt_hpc.metaheuristics.scipy_api.arguments._variable", None)
    with pytest.raises(ConfigError, match="at most 1,000,000 variables"):
        minimize(sum, bounds, comm=SerialCommunicator())
