"""A result has its evaluations, and the next search starts from them."""

import pickle
from functools import partial

import numpy as np
import pytest
from scipy.optimize import LinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.metaheuristics import Binary, Permutation, Real
from paropt_hpc.metaheuristics.history import latest_evaluations

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())
BOX = [(-2, 2), (1, 1), (-2, 2)]
NAMED = {"value": Real(0.1, 9, log=True), "kind": ["007", "b"], "on": Binary(size=2), "unit": "s"}


def bowl(x):
    return (x[0] - 0.3) ** 2 + x[-1] ** 2


def of_names(x):
    return x["value"] + (x["kind"] == "b") + x["on"].sum()


@pytest.mark.parametrize("options", [{}, {"method": "sobol"}, {"maximize": True}, {"noisy": True}])
def test_each_call_has_its_row(options):
    calls = []

    def f(x):
        calls.append(x.tolist())
        return bowl(x) if x[0] > -1 else np.nan

    result = minimize(f, BOX, evaluations=64, **options)
    x, fun = result.evaluations.x, result.evaluations.fun
    assert x.tolist() == calls[: result.nfev]
    np.testing.assert_array_equal(fun, [*map(f, x)])


def test_a_point_without_a_call_has_no_value():
    result = minimize(bowl, BOX, evaluations=40, constraints=LinearConstraint([1, 0, 0], lb=0))
    found = result.evaluations
    assert found.violation.tolist() == np.maximum(0, -found.x[:, 0]).tolist()
    assert np.isnan(found.fun).tolist() == (found.violation > 0).tolist()


@pytest.mark.parametrize("method", ["auto", "random"])
def test_the_latest_ones_are_kept_also_after_a_resume(method, tmp_path, monkeypatch):
    keys = {"f": bowl, "bounds": BOX, "method": method, "folder": tmp_path}
    first = minimize(**keys, evaluations=18).evaluations
    assert (
        minimize(**keys, evaluations=36, resume=True).evaluations.x[:18].tolist()
        == first.x.tolist()
    )
    whole = minimize(bowl, BOX, None, 200, method).evaluations
    monkeypatch.setattr(latest_evaluations, "MAX_NUMBERS", 3 * 20)
    assert minimize(bowl, BOX, None, 200, method).evaluations.x.tolist() == whole.x[-20:].tolist()


@pytest.mark.parametrize(
    ("f", "bounds", "options"),
    [
        (bowl, BOX, {"polish": True}),
        (of_names, NAMED, {}),
        (lambda x: float(x @ np.arange(6)), Permutation(6), {}),
        (lambda x: (x - 1) ** 2, Real(0, 3), {}),
        (lambda x: {"value": bowl(x), "constraints": [1 - x[0]]}, BOX, {}),
    ],
)
def test_a_search_starts_from_a_result(f, bounds, options, caplog):
    first = pickle.loads(pickle.dumps(minimize(f, bounds, evaluations=80, **options)))
    second = minimize(f, bounds, evaluations=1, method="random", seed=1, earlier=first)
    assert second.fun == pytest.approx(first.fun, rel=1e-12)
    assert not caplog.text


def test_a_front_starts_from_a_result():
    keys = {"f": lambda x: [x["value"], of_names(x) - 2 * x["value"]], "bounds": NAMED}
    first = minimize(**keys, evaluations=100)
    second = minimize(**keys, evaluations=1, method="random", outputs=2, earlier=[first])
    assert len(second.fun) >= len(first.fun) > 5


def test_a_search_starts_from_arrays_within_its_bounds():
    x = np.array([[0.3, 0.0], [0.4, 0.1], [1.0, 1.0]])
    earlier = {"x": x, "fun": [*map(bowl, x)]}
    result = minimize(bowl, [(0.35, 2), (0, 2)], None, 1, "random", earlier=earlier)
    assert result.x.tolist() == [0.4, 0.1]


@pytest.mark.parametrize(
    ("earlier", "error", "message"),
    [
        (np.zeros((3, 3)), ConfigError, "earlier must be a run folder"),
        ({"x": np.zeros((3, 2)), "fun": np.zeros(3)}, ConfigError, "of 3 variables"),
        ({"x": np.zeros((3, 3)), "fun": np.zeros(2)}, ConfigError, "3 points and 2 values"),
        ({"x": {"rate": [1.0]}, "fun": [2.0]}, DataError, "another search"),
    ],
)
def test_what_does_not_fit_is_refused(earlier, error, message):
    with pytest.raises(error, match=message):
        minimize(bowl, [(0, 1)] * 3, earlier=earlier)
