"""`minimize`, and what it shares with searches from settings, on both schedulers."""

import re
import time
from copy import deepcopy
from functools import partial

import numpy as np
import pytest
from scipy.optimize import Bounds

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError, EvaluationError
from paropt_hpc.metaheuristics import (
    ALGORITHMS,
    SAMPLERS,
    Categorical,
    Integer,
    Real,
    read_evaluations,
)

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())
BOX = [(-1, 1), (-1, 1)]
BOTH = pytest.mark.parametrize("method", ["auto", "steady-ga"])
OF_NUMBERS = sorted({*ALGORITHMS, *SAMPLERS} - {"nsga2", "mmas", "binary-pso", "gp", "shared-sa"})


def bowl(x, calls=None):
    if calls is not None:
        calls.append(tuple(x))
    return float(((x - 0.3) ** 2).sum())


@pytest.mark.parametrize("bounds", [BOX, np.array(BOX), Bounds([-1, -1], 1), Real(-1, 1, size=2)])
def test_the_result_is_that_of_scipy(bounds):
    result = minimize(bowl, bounds, evaluations=301, args=(calls := [],))
    np.testing.assert_allclose(result.x, [0.3, 0.3], atol=1e-3)
    assert result.fun == result["fun"] == bowl(result.x)
    assert result.nfev == len(calls) <= 301


def test_named_variables_with_objects_as_choices(tmp_path):
    bounds = {
        "x": {"low": 0, "high": 1},
        "y": 2,
        "mode": ["a", "b"],
        "how": Categorical([abs, None]),
    }

    def cost(v):
        return abs(v["x"] - 0.3) + v["y"] + (v["mode"] == "a") + (v["how"] is None)

    result = minimize(cost, bounds, {"mode": "a"}, 300, folder=tmp_path)
    assert result.x == {"x": pytest.approx(0.3, abs=0.05), "y": 2, "mode": "b", "how": abs}
    assert len(read_evaluations(tmp_path)[1]) == result.nfev


@BOTH
def test_the_function_gets_its_own_units(method):
    bounds = [Real(1e-5, 10, log=True), (2, 2), Real(0, 0.35, step=0.1), Integer(2, 11, step=4)]
    minimize(bowl, bounds, [0.001, 2, 0.3, 10], 80, method, args=(calls := [],))
    assert calls[0] == (0.001, 2, 0.3, 10)
    logarithmic, *others = map(set, zip(*calls, strict=True))
    assert min(logarithmic) >= 1e-5
    assert all(map(set.issubset, others, [{2}, {0, 0.1, 0.2, 0.3}, {2, 6, 10}]))


@BOTH
def test_maximising_mirrors_minimising(tmp_path, method):
    low = minimize(bowl, BOX, None, 400, method, target=0.01)
    for budget in (9, 400):  # first one whole generation
        high = minimize(
            lambda x: -bowl(x), BOX, None, budget, method,
            target=-0.01, maximize=True, folder=tmp_path, resume=True,
        )  # fmt: skip
    assert (high.fun, high.nfev, high.message) == (-low.fun, low.nfev, "the target is reached")
    assert max(one.values[0] for one in read_evaluations(tmp_path)[1]) == high.fun


@pytest.mark.medium
@pytest.mark.parametrize("method", OF_NUMBERS)
def test_every_method_takes_a_guess_and_earlier_results(tmp_path, method):
    table = tmp_path / "lab.csv"
    table.write_text("Tuesday\nvalue;x1;x0\n0;0,3;0,3\n0,18;0;0\n-1;7;0\n;0,5;0,5\n")
    result = minimize(bowl, BOX, [0.7, 0.1], 14, method, earlier=table, args=(calls := [],))
    assert [calls.pop(0), calls.pop(0), calls[0]] == [(0.3, 0.3), (0, 0), (0.7, 0.1)]  # two checks
    assert not {(0.3, 0.3), (0, 0)} & {*calls}
    assert (result.fun, result.x.tolist(), result.nfev) == (0, [0.3, 0.3], len(calls))


@pytest.mark.parametrize("method", ["de", "random", "catcma"])
def test_a_widened_bound_costs_only_the_new_points(tmp_path, method):
    run = partial(minimize, bowl, evaluations=300, method=method, args=(calls := [],))
    assert run([Integer(2, 5), Integer(0, 2)], folder=tmp_path).nfev == 12
    assert run([Integer(0, 5), Integer(0, 2)], earlier=tmp_path).x.tolist() == [0, 0]
    assert len(calls) - 3 == len({*calls}) == 18  # three earlier points are checked


@pytest.mark.medium
@BOTH
def test_no_point_is_evaluated_twice_across_a_resume(tmp_path, method):
    calls = []
    run = partial(minimize, lambda x: bowl(x, calls), [range(1, 21)] * 2, method=method)
    run(evaluations=48, folder=tmp_path)
    assert run(evaluations=120, folder=tmp_path, resume=True).nfev == 120
    assert len(calls) - 3 == len({*calls}) == 120  # but for the check of three


def test_a_population_that_finds_nothing_new_ends():
    assert minimize(bowl, [range(2)] * 2).message == "all points have been evaluated"
    result = minimize(bowl, [range(99)] * 2, method="de", options={"population": 20})
    assert result.message == "the algorithm has converged"


def test_other_data_is_not_resumed(tmp_path):
    run = partial(
        minimize, lambda x, data: bowl(x - data), BOX, None, 6, folder=tmp_path, resume=True
    )
    assert run(args=np.zeros(2)).fun == run(args=np.zeros(2)).fun
    with pytest.raises(ConfigError, match="cannot resume: args"):
        run(args=np.ones(2))


def test_earlier_results_of_another_function_are_pointed_out(tmp_path, caplog):
    minimize(bowl, BOX, None, 6, folder=tmp_path)
    minimize(bowl, BOX, None, 6, earlier=tmp_path)
    assert "are not those of this objective" not in caplog.text
    minimize(sum, BOX, None, 6, earlier=tmp_path)
    assert "are not those of this objective" in caplog.text


@BOTH
def test_earlier_results_reach_a_target_or_join_a_resumed_search(tmp_path, method):
    (table := tmp_path / "lab.csv").write_text("x0,x1,value\n0.3,0.3,0\n")
    run = partial(minimize, bowl, BOX, None, 12, method)
    assert run(earlier=table, target=0).nfev == 0
    assert run(folder=tmp_path).fun > run(folder=tmp_path, resume=True, earlier=table).fun == 0


def test_a_fixed_variable_can_be_freed_or_changed(tmp_path):
    first = minimize(bowl, [(-1, 1), 0.3], evaluations=60, folder=tmp_path)
    assert minimize(bowl, BOX, evaluations=1, earlier=tmp_path).fun == first.fun
    assert minimize(bowl, [(-1, 1), 1.3], evaluations=1, earlier=tmp_path).fun >= 1


@pytest.mark.medium
@BOTH
def test_the_answer_for_a_noisy_function_is_a_mean(tmp_path, method):
    rng, calls = np.random.default_rng(0), []

    def noisy(x):
        return 10 * bowl(x, calls) + rng.normal()

    run = partial(minimize, noisy, BOX, None, 300, method, noisy=True, folder=tmp_path)
    result = run()
    records = read_evaluations(tmp_path)[1]
    draws = [one.values[0] for one in records if one.stage == "estimate"]
    assert result.fun == pytest.approx(np.mean(draws))
    assert result.error == pytest.approx(len(draws) ** -0.5, rel=0.4)
    assert abs(result.fun - 10 * bowl(result.x)) < 3 * result.error
    assert min(one.values[0] for one in records) < -1.5
    assert run(resume=True, verify=False).fun == result.fun
    assert result.nfev == len(calls) == len({one.number for one in records}) == 300


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"bounds": (0, 1)}, "list of pairs"),
        ({"bounds": [(0, None)]}, "bounds[0] must be finite"),
        ({"bounds": {"a": (1, 0)}}, "bounds['a'] must be"),
        ({"x0": [0, 2]}, "x0: x1 must be a value of Real(low=-1.0, high=1.0"),
        ({"x0": [0]}, "x0 must have 2 numbers"),
        ({"method": "BFGS"}, "got 'BFGS'"),
        ({"evaluations": 0}, "evaluations"),
        ({"earlier": "nowhere"}, "must be a CSV file or a run folder"),
    ],
)
def test_bad_arguments(arguments, said):
    with pytest.raises((ConfigError, DataError), match=re.escape(said)):
        minimize(bowl, **{"bounds": BOX} | arguments)


@BOTH
def test_a_function_that_always_fails_can_be_fixed(tmp_path, method):
    with pytest.raises(EvaluationError, match="ZeroDivisionError") as failed:
        minimize(lambda x: 1 / 0, BOX, None, 9, method, folder=tmp_path)
    assert isinstance(failed.value.__cause__, ZeroDivisionError)
    assert minimize(bowl, BOX, None, 9, method, folder=tmp_path).failures == {}


def test_an_earlier_result_with_a_misspelled_choice_is_named(tmp_path, caplog):
    (table := tmp_path / "lab.csv").write_text("a,solver,value\n0.5,cg,1\n0.2,lv,0\n")
    minimize(lambda x: x["a"], {"a": (0, 1), "solver": ["cg", "lu"]}, None, 8, earlier=table)
    assert "must be one of cg, lu, got 'lv'" in caplog.text


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(("population", "warnings"), [(5, 1), (7, 0), (8, 0)])
def test_idle_workers_are_pointed_out_once(population, warnings, caplog):
    minimize(np.sum, [(0, 1)], None, 20, options={"population": population}, workers=4)
    assert caplog.text.count("set parallel=4 and evaluations=") == warnings


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("noisy", [False, True])
@pytest.mark.parametrize("rng", [np.random, np.random.default_rng(0), np.random.RandomState(0)])
def test_workers_draw_different_numbers(rng, noisy, tmp_path):
    def f(x):
        with (tmp_path / "drawn").open("a") as file:
            print(rng.random(), file=file)
        time.sleep(0.002)  # so that both workers get rows
        return x[0]

    minimize(f, [(0, 1)], None, 30, workers=2, noisy=noisy)
    draws = (tmp_path / "drawn").read_text().split()
    assert len(draws) - len({*draws}) <= (not noisy)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_workers_keep_data_that_the_first_call_draws():
    def f(x, data, rng=np.random):
        return (x[0] - data.setdefault("target", rng.random())) ** 2

    keys = {"args": ({},), "evaluations": 30}
    assert minimize(f, [(0, 1)], workers=2, **keys).fun == minimize(f, [(0, 1)], **keys).fun


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_workers_keep_common_random_numbers():
    def f(x, rng):
        return (x[0] - deepcopy(rng).random()) ** 2

    keys = {"args": (np.random.default_rng(0),), "evaluations": 30}
    assert minimize(f, [(0, 1)], workers=2, **keys).fun == minimize(f, [(0, 1)], **keys).fun


def test_polishing_leaves_a_permutation_as_it_is():
    bounds = {"order": {"kind": "permutation", "size": 3}, "shift": 0.3, "a": (-1, 1)}
    result = minimize(
        lambda x: x["order"][0] + (x["a"] - x["shift"]) ** 2, bounds, None, 100, polish=True
    )
    assert result.fun < 1e-12
