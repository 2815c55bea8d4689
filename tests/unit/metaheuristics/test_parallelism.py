"""`parallel`, `asynchronous` and `seconds`."""

import re
import threading
from functools import partial

import numpy as np
import pytest

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics import ALGORITHMS, SAMPLERS
from paropt_hpc.metaheuristics.minimise import with_schedule
from paropt_hpc.metaheuristics.settings.config import SearchConfig, load_saved
from paropt_hpc.metaheuristics.settings.idle_ranks import Advice
from paropt_hpc.settings import to_toml, validate

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())
BOX = [(-5, 5)] * 2
REALS = {"low": -5.0, "high": 5.0, "size": 10}
ORDER, BITS = {"kind": "permutation", "size": 10}, {"kind": "binary", "size": 10}


def bowl(x):
    return float(((x - 1) ** 2).sum())


def resolved(parallel, asynchronous=False, x=REALS, evaluations=None, **tables):
    tables |= {"objective": {"function": "a:b"}, "space": {"x": x}}
    tables |= {"budget": {"evaluations": evaluations}}
    tables |= {"run": {"parallel": parallel, "asynchronous": asynchronous}}
    config = validate(SearchConfig, tables, "test").resolved()
    assert config.resolved().model_dump() == config.model_dump()
    return config


@pytest.mark.parametrize(
    ("parallel", "evaluations", "waiting", "steady"),
    [
        (1, None, 15, 15),
        (8, None, 16, 15),
        (128, None, 128, 64),
        (1024, None, 1024, 128),
        (128, 10_000, 63, 31),
        (128, 1000, 15, 15),
    ],
)
def test_the_population_grows_as_far_as_the_budget_allows(parallel, evaluations, waiting, steady):
    cases = (False, "box-cmaes", waiting), (True, "steady-box-cmaes", steady)
    for asynchronous, name, size in cases:
        config = resolved(parallel, asynchronous, evaluations=evaluations)
        assert (config.algorithm.name, config.algorithm.population) == (name, size)
        budget = config.budget.evaluations
        assert budget == evaluations if evaluations else budget >= max(10_000, 190 * parallel)


@pytest.mark.medium
@pytest.mark.parametrize("name", sorted({*ALGORITHMS, *SAMPLERS} - {"grid"}))
def test_every_algorithm_is_sized(name):
    x = {"mmas": ORDER, "shared-sa": ORDER, "binary-pso": BITS}.get(name, REALS)
    config = resolved(200, x=x, algorithm={"name": name})
    assert config.budget.evaluations >= 10_000
    options = with_schedule(config, config.columns().space).algorithm.options()
    assert options.get("population", 100) == (200 if name in {*ALGORITHMS, "steady-pso"} else 100)


def test_islands_share_it_and_a_given_population_wins():
    assert resolved(128, islands={"count": 4}).algorithm.population == 32
    assert resolved(128, algorithm={"population": 20}).algorithm.population == 20


def test_the_asynchronous_algorithm_suits_the_space():
    assert {resolved(8, True, x).algorithm.name for x in (ORDER, BITS)} == {"steady-ga"}
    assert resolved(8, True, evaluations=100).algorithm.name == "steady-box-cmaes"
    assert resolved(None, True, REALS | {"size": 300}).algorithm.name == "steady-box-cmaes"
    assert resolved(8, True, algorithm={"name": "ga"}).algorithm.name == "steady-ga"
    result = minimize(lambda x: (x[0], -x[0]), BOX, None, 20, asynchronous=True)
    assert (result.method, result.fun.shape) == ("steady-ga", (19, 2))


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"parallel": 0}, " parallel .*0"),
        ({"parallel": True}, " parallel .*True"),
        ({"seconds": -1}, " seconds .*-1"),
        ({"asynchronous": True, "method": "pso"}, "got 'pso'; remove it, or set method"),
        ({"asynchronous": True, "tol": 0.1}, "need generations"),
        ({"asynchronous": True, "workers": map}, "set parallel"),
    ],
)
def test_bad_arguments(keys, text):
    with pytest.raises(ConfigError, match=text):
        minimize(bowl, BOX, **keys)


@pytest.mark.medium
@pytest.mark.parametrize(("asynchronous", "usable"), [(False, 13), (True, 26)])
def test_a_small_budget_still_converges_and_names_its_ranks(asynchronous, usable, caplog):
    assert minimize(bowl, BOX * 3, None, 1000, parallel=64, asynchronous=asynchronous).fun < 1e-4
    assert f"can use only {usable} of 64 ranks" in caplog.text


@pytest.mark.medium
def test_following_the_advice_uses_all_workers_and_improves_the_result(caplog):
    first = minimize(bowl, BOX, None, 200, workers=16)
    assert "asynchronous=True" in caplog.text
    keys = {key: int(value) for key, value in re.findall(r"(\w+)=(\d+)", caplog.text)}
    caplog.clear()
    assert minimize(bowl, BOX, workers=16, **keys).fun < first.fun
    assert not caplog.text


@pytest.mark.medium
@pytest.mark.parametrize(
    "keys",
    [{"maxiter": 2}, {"tol": 0.1}, {"method": "ga", "options": {"population": 4, "elite": 2}}],
)
def test_the_advice_names_nothing_that_would_be_refused(keys, caplog):
    minimize(bowl, BOX, None, 20, workers=16, **keys)
    assert "parallel=16" in caplog.text
    assert "asynchronous" not in caplog.text


@pytest.mark.parametrize(("evaluations", "size"), [(100, 8), (2000, 40), (None, 128)])
@pytest.mark.parametrize("x", [REALS, ORDER])
def test_an_own_move_gets_enough_generations_in_any_space(x, evaluations, size):
    config = resolved(128, x=x, evaluations=evaluations, algorithm={"move": "a:move"})
    assert config.algorithm.population == size


@pytest.mark.parametrize("workers", [20, 128])
def test_catcma_recommends_it_to_many_workers(workers, caplog):
    config = resolved(None, evaluations=1000, algorithm={"name": "catcma"})
    Advice(config, config.columns().space, is_call=False).for_sampler(10, None, workers)
    assert ("set run.parallel = 128 and budget.evaluations" in caplog.text) == (workers == 128)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("method", "asynchronous"), [("auto", False), ("de", False), ("cmaes", True)]
)
@pytest.mark.parametrize(("first", "then"), [(24, 50), (24, None), (None, 50)])
def test_the_stored_value_wins(tmp_path, method, asynchronous, first, then):
    run = partial(minimize, bowl, BOX, method=method, asynchronous=asynchronous, resume=True)
    whole = run(parallel=first, target=1e-3, folder=tmp_path / "whole")
    assert run(parallel=first, target=0.3, folder=tmp_path / "parts").nfev < whole.nfev
    resumed = run(parallel=then, target=1e-3, folder=tmp_path / "parts")
    assert (resumed.x.tolist(), resumed.nfev) == (whole.x.tolist(), whole.nfev)
    stored = load_saved(tmp_path / "parts")
    assert (stored.run.parallel, stored.budget) == (first, load_saved(tmp_path / "whole").budget)


@pytest.mark.parametrize("stored", [10_001, 900_000, 50])
def test_a_resume_keeps_the_default_budget_of_its_start(tmp_path, stored):
    def budget(evaluations):
        tables = {"objective": {"function": "a:b"}, "space": {"x": REALS}}
        tables |= {"run": {"parallel": 32, "dir": str(tmp_path), "resume": True}}
        config = validate(SearchConfig, tables | {"budget": {"evaluations": evaluations}}, "test")
        return config.resolved()

    (tmp_path / "config.toml").write_text(to_toml(budget(stored)))
    assert (budget(None).budget.evaluations == stored) == (stored != 50)  # no default is so low
    assert budget(70).budget.evaluations == 70


def test_no_worker_waits_for_a_slow_evaluation():
    others, has_seen_all = [], threading.Event()

    def f(x):
        if x.any():
            others.append(x)
        if len(others) == 59:
            has_seen_all.set()
        assert x.any() or has_seen_all.wait(20)
        return bowl(x)

    result = minimize(f, BOX, [0, 0], 60, parallel=3, asynchronous=True, workers=map)
    assert (result.nfev, result.failures) == (60, {})


@pytest.mark.medium
@pytest.mark.parametrize("keys", [{}, {"polish": True}, {"parallel": 30}, {"asynchronous": True}])
def test_seconds_are_the_only_limit(tmp_path, keys):
    result = minimize(bowl, BOX, seconds=1e-6, folder=tmp_path, **keys)
    assert result.message == "the time is up"
    assert np.isfinite(result.fun)
    assert load_saved(tmp_path).budget.evaluations is None


@pytest.mark.medium
@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize(
    ("method", "bounds"),
    [("shared-sa", (-5, 5)), *((m, range(-9, 9)) for m in ("shared-sa", "eigen-pso", "fresh-ga"))],
)
def test_a_tolerance_is_met_at_the_minimum(method, bounds, sign):
    keys = {"tol": 0.01, "maximize": sign < 0}
    found = minimize(lambda x: sign * (50 + bowl(x)), [bounds] * 4, None, 1500, method, **keys)
    assert found.success
    assert bowl(found.x) < 0.01


def test_a_swarm_on_a_plateau_has_not_converged():
    found = minimize(lambda x: 1 + (x[0] > 4), BOX, None, 90, "eigen-pso", tol=0.01)
    assert found.nfev == 90


@pytest.mark.parametrize(("x", "ranks"), [(REALS, 128), (REALS, 14), (BITS, 128)])
def test_asynchronous_is_recommended_only_for_numbers_on_many_ranks(x, ranks, caplog):
    config = resolved(None, x=x, evaluations=1000)
    space = config.columns().space
    algorithm = ALGORITHMS[config.algorithm.name](space)
    Advice(config, space, is_call=True).for_generations(bowl, [algorithm], ranks)
    assert f"parallel={ranks}" in caplog.text
    assert ("asynchronous" in caplog.text) == ((x, ranks) == (REALS, 128))
