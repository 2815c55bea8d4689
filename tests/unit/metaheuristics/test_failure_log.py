"""The warning at the first failure, and the arguments of `minimize` that limit failures."""

import pickle
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest
from scipy.optimize import LinearConstraint, NonlinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, EvaluationError
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")

minimize = partial(paropt_hpc.minimize, bounds=[(-1, 1)] * 2, comm=SerialCommunicator())
HALF = LinearConstraint([1, 0], -np.inf, 0.2)
WAYS = [
    {},
    {"constraints": HALF},
    {"vectorized": True},
    {"workers": 2},
    {"workers": map},
    {"method": "random"},
    {"method": "random", "constraints": HALF},
    {"method": "random", "workers": 2, "parallel": 2},
]


def logged(caplog):
    return [text for text in caplog.messages if text.startswith("an evaluation has failed")]


def typo(x):
    return misfit  # noqa: F821 (the NameError is the fault under test)


def bowl(x):
    return (x**2).sum(axis=0)


@pytest.mark.parametrize("keys", WAYS)
def test_an_exception_is_logged_once_with_its_traceback(keys, caplog):
    with pytest.raises(EvaluationError, match="no evaluation has returned a value"):
        minimize(typo, evaluations=30, **keys)
    (text,) = logged(caplog)
    assert "max_failures=1000" in text
    assert "in typo\n    return misfit" in text
    assert text.count('File "') == 1


@pytest.mark.parametrize("is_pickled", [False, True])
def test_the_traceback_is_logged_if_a_workers_first_result_arrives_last(is_pickled, caplog):
    def backwards(function, items):
        function = pickle.loads(pickle.dumps(function)) if is_pickled else function
        with ThreadPoolExecutor(1) as pool:
            return [*pool.map(function, [*items][::-1])][::-1]

    with pytest.raises(EvaluationError):
        minimize(typo, evaluations=30, outputs=1, workers=backwards)
    (text,) = logged(caplog)
    assert "in typo\n    return misfit" in text


@pytest.mark.parametrize("keys", [{}, {"workers": map}, {"method": "random"}])
@pytest.mark.parametrize("value", [None, "1", (1.0, {}), [1.0] * 6, np.eye(2), np.nan])
def test_a_wrong_result_is_logged_before_the_next_call(value, keys, caplog):
    seen = []

    def wrong(x):
        seen.append(len(logged(caplog)))
        return value

    with pytest.raises(EvaluationError):
        minimize(wrong, evaluations=30, **keys)
    assert len(logged(caplog)) == 1
    assert seen[0] == 0
    assert {*seen[1:]} <= {1} or "workers" in keys  # the result waits for the whole `map`


def test_each_kind_of_failure_is_logged(caplog):
    results = iter([np.nan, np.nan, None, 1.0, [1.0, 2.0], None])
    assert minimize(lambda x: next(results, bowl(x)), evaluations=30).success
    causes = [text.split("(returned ")[1][:3] for text in logged(caplog)]
    assert causes == ["NaN", "Non", "sha"]


@pytest.mark.parametrize("keys", WAYS)
def test_finding_the_number_of_objectives_is_no_failure(keys, caplog):
    found = minimize(lambda x: [bowl(x), bowl(x - 1)], evaluations=40, max_failures=1, **keys)
    assert found.fun.shape[1] == 2
    assert not found.failures
    assert "failed" not in caplog.text


def test_finding_them_is_not_tried_again():
    calls = []
    found = minimize(lambda x: calls.append(x) or x, evaluations=40, retries=2)
    assert len(calls) == found.nfev == 40


def test_a_known_number_of_objectives_is_not_doubted(caplog):
    with pytest.raises(EvaluationError, match="in a row"):
        minimize(lambda x: x, evaluations=40, outputs=1, max_failures=1)
    assert "returned shape (2,)" in logged(caplog)[0]


@pytest.mark.parametrize("value", [None, (1.0, {})])
@pytest.mark.parametrize("limit", [4, 4.0, np.int64(4)])
def test_max_failures_ends_the_search(value, limit):
    calls = []
    with pytest.raises(EvaluationError, match=r"raise max_failures \(4\)"):
        minimize(lambda x: calls.append(x) or value, method="random", max_failures=limit)
    assert len(calls) == 4


@pytest.mark.parametrize(
    "keys", [{}, {"vectorized": True}, {"method": "random"}, {"parallel": 2, "asynchronous": True}]
)
def test_infeasible_points_do_not_hide_failures_from_a_given_limit(keys, caplog):
    with pytest.raises(EvaluationError, match=r"in a row have failed \([23]\d raised") as caught:
        minimize(typo, evaluations=300, max_failures=20, constraints=HALF, **keys)
    assert "best value" not in str(caught.value)
    assert "ends after max_failures=20" in logged(caplog)[0]


@pytest.mark.medium
def test_nor_from_the_default_limit():
    with pytest.raises(EvaluationError, match=r"raise max_failures \(1000\)"):
        minimize(typo, evaluations=4000, constraints=HALF)


@pytest.mark.parametrize("method", ["auto", "random"])
def test_a_constraint_may_often_be_nan_before_the_first_feasible_point(method):
    values = iter([np.nan, 1.0] * 60)
    limit = NonlinearConstraint(lambda x: next(values, 0.0), -1, 0)
    found = minimize(bowl, evaluations=200, method=method, max_failures=20, constraints=limit)
    assert (found.success, found.failures) == (True, {"NaN": 60})
    limit = NonlinearConstraint(lambda x: np.nan, -1, 0)
    with pytest.raises(EvaluationError, match="in a row"):
        minimize(bowl, evaluations=200, method=method, max_failures=20, constraints=limit)


@pytest.mark.parametrize("keys", [{}, {"constraints": HALF}, {"method": "random"}])
@pytest.mark.parametrize(
    ("value", "said"),
    [
        ((1.0, {}), "tuple of float and dict"),
        ((1.0, np.ones(2)), "tuple of float and ndarray"),
        ({"value": {"loss": 1.0}}, "dict"),
        ("1", "str"),
    ],
)
def test_only_real_numbers_start_the_search_anew(value, said, keys, caplog):
    points = []
    with pytest.raises(EvaluationError, match="in a row"):
        minimize(lambda x: points.append(tuple(x)) or value, max_failures=1, **keys)
    assert points.count(points[0]) == 1
    assert f"(returned {said}, expected a number)" in logged(caplog)[0]


@pytest.mark.parametrize("method", ["auto", "random"])
def test_the_objectives_may_show_after_other_wrong_results(method):
    wrong = iter([(None, None)] * 12)
    assert minimize(lambda x: next(wrong, x), evaluations=60, method=method).fun.shape[1] == 2


def test_a_vectorized_function_may_return_numbers_as_objects():
    assert minimize(lambda x: x.astype(object), evaluations=40, vectorized=True).fun.shape[1] == 2


@pytest.mark.parametrize("vectorized", [False, True])
@pytest.mark.parametrize("constraints", [(), HALF])
def test_residuals_end_the_search_as_the_warning_says(constraints, vectorized, caplog):
    with pytest.raises(EvaluationError, match="set outputs"):
        minimize(lambda x: x.repeat(10, axis=0), constraints=constraints, vectorized=vectorized)
    (text,) = logged(caplog)
    assert "(returned shape (20,), expected a number), which ends a search" in text


@pytest.mark.parametrize("keys", [{}, {"workers": map}, {"method": "random"}])
def test_each_of_the_first_types_of_exception_is_logged(keys, caplog):
    types = [ValueError, ValueError, NameError, OSError, KeyError, TypeError, IndexError]
    left = iter(types)

    def raising(x):
        raise next(left, NameError)("why")

    with pytest.raises(EvaluationError):
        minimize(raising, evaluations=20, **keys)
    last_lines = [text.splitlines()[-1].split(":")[0] for text in logged(caplog)]
    assert last_lines == [one.__name__ for one in types[1:6]]


def test_by_default_a_search_succeeds_after_hundreds_of_failures():
    failing = iter([typo] * 300)
    found = minimize(lambda x: next(failing, bowl)(x), evaluations=400)
    assert (found.success, found.failures) == (True, {"raised": 300})


@pytest.mark.parametrize("keys", [{}, {"workers": 2}, {"workers": map}, {"method": "random"}])
def test_retries_hide_a_passing_failure(keys, caplog):
    tried = set()

    def flaky(x):
        is_first = x.tobytes() not in tried
        tried.add(x.tobytes())
        return typo(x) if is_first else bowl(x)

    found = minimize(flaky, evaluations=20, retries=1.0, **keys)
    assert (found.nfev, found.failures, logged(caplog)) == (20, {}, [])


def test_retries_of_a_constraint_leave_nfev_as_it_is():
    undefined = NonlinearConstraint(lambda x: np.nan if x[0] > 0 else 0, -1, 1)
    run = partial(minimize, bowl, evaluations=40, method="random", constraints=undefined)
    assert run(retries=3).nfev == run().nfev < 40


@pytest.mark.medium
@pytest.mark.parametrize("keys", [{}, {"workers": 2}, {"method": "random"}])
def test_the_time_limit_interrupts_a_call(keys, caplog):
    def hanging(x):
        time.sleep(0 if x.any() else 600)
        return bowl(x)

    found = minimize(hanging, x0=[0, 0], evaluations=8, time_limit=0.5, **keys)
    assert found.failures == {"out of time": 1}
    assert "took longer than 0.5 s" in logged(caplog)[0]


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"max_failures": 0}, "[^.]max_failures"),
        ({"max_failures": 2.5}, "[^.]max_failures"),
        ({"retries": -1}, "[^.]retries"),
        ({"time_limit": 0}, "[^.]time_limit"),
        ({"retries": 1, "vectorized": True}, "got vectorized=True"),
        ({"time_limit": 1, "vectorized": True}, "got vectorized=True"),
    ],
)
def test_bad_limits(keys, said):
    with pytest.raises(ConfigError, match=said):
        minimize(bowl, **keys)


def test_a_time_limit_in_threads_names_the_remedy():
    with ThreadPoolExecutor(2) as pool, pytest.raises(ConfigError, match="a map of processes"):
        minimize(bowl, workers=pool.map, time_limit=1)


def test_a_resumed_search_may_change_the_limits(tmp_path):
    run = partial(minimize, bowl, folder=tmp_path, resume=True)
    run(evaluations=18)
    found = run(evaluations=36, retries=1, time_limit=60, max_failures=5)
    assert found.fun == minimize(bowl, evaluations=36).fun


@pytest.mark.parametrize("isolate", [False, pytest.param(True, marks=pytest.mark.medium)])
def test_a_search_from_settings_logs_it_too(isolate, caplog):
    config = SearchConfig(
        objective={"function": "json:loads", "isolate": isolate},
        space={"x": {"low": 0.0, "high": 1.0}},
        algorithm={"name": "random"},
        budget={"evaluations": 9},
        run={"max_failures": 3},
    )
    with pytest.raises(EvaluationError):
        minimise(config, SerialCommunicator())
    (text,) = logged(caplog)
    assert "run.max_failures = 3" in text
    assert text.endswith(", in loads")
    assert "\n" not in text
