"""`minimize` fits a function that returns residuals."""

import csv
import re
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from scipy.optimize import Bounds, curve_fit

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, EvaluationError
from paropt_hpc.metaheuristics import Integer, Real
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.settings import validate

fit = partial(paropt_hpc.minimize, method="least-squares", comm=SerialCommunicator())
NIST = Path(__file__).parents[3] / "benchmarks" / "search" / "nist"
T = np.arange(1, 21) / 4
BOX = [(0, 10), (0.01, 10)]


def decay(t, a, k):
    return a * np.exp(-k * t)


Y = decay(T, 3, 0.7) + 0.02 * np.random.default_rng(0).normal(size=len(T))
BEST, COVARIANCE = curve_fit(decay, T, Y, [3, 0.7], xtol=1e-14, ftol=1e-14)
ERRORS = np.sqrt(np.diag(COVARIANCE))


def residuals(x):
    return decay(T, *x) - Y


def by_name(x):
    return {"value": decay(T, x["a"], x["k"]) - Y, "half": np.log(2) / x["k"]}


@pytest.mark.parametrize(
    ("f", "options"),
    [
        (residuals, {"x0": [1, 1]}),
        (lambda x: residuals(x).reshape(4, 5).tolist(), {}),
        (lambda x: decay(T[:, None], *x) - Y[:, None], {"vectorized": True}),
        (residuals, {"workers": 2}),
        (residuals, {"workers": map}),
        (lambda x: residuals(x) if x[1] < 2 else np.nan, {"retries": 1}),
    ],
)
def test_a_fit_has_the_errors_of_scipy(f, options):
    result = fit(f, BOX, **options)
    assert result.success
    assert result.nfev == len(result.evaluations.fun) < 100
    assert result.x == pytest.approx(BEST, rel=1e-5)
    assert result.standard_errors == pytest.approx(ERRORS, rel=1e-4)
    assert result.covariance == pytest.approx(COVARIANCE, rel=1e-3)
    assert result.residuals == pytest.approx(residuals(result.x))
    assert result.fun == pytest.approx(result.residuals @ result.residuals)
    assert result.extras == {}


def test_single_precision_and_wide_bounds():
    result = fit(lambda x: residuals(x.astype(np.float32)).astype(np.float32), BOX, [1, 1])
    assert result.standard_errors == pytest.approx(ERRORS, rel=1e-2)
    wide = fit(residuals, [(-1e20, 1e20)] * 2, [1, 1])
    assert (result.success, wide.success) == (True, True)
    assert (*wide.x, *wide.standard_errors) == pytest.approx((*BEST, *ERRORS), rel=1e-4)


def test_errors_have_the_form_of_the_point():
    named = fit(by_name, {"a": (0, 10), "unit": "s", "k": Real(0.01, 10, log=True)})
    assert named.standard_errors == pytest.approx({"a": ERRORS[0], "unit": 0, "k": ERRORS[1]}, 1e-4)
    assert named.extras == {"half": np.log(2) / named.x["k"]}
    mixed = fit(lambda x: residuals(x[1:3]) + x[3], [(1, 1), *BOX, Integer(0, 1)])
    assert mixed.standard_errors == pytest.approx([0, *ERRORS, np.nan], rel=1e-4, nan_ok=True)
    assert mixed.covariance[1:3, 1:3] == pytest.approx(COVARIANCE, rel=1e-3)


def test_known_uncertainties_give_absolute_errors():
    _, covariance = curve_fit(decay, T, Y, BEST, np.full(len(T), 0.05), absolute_sigma=True)
    result = fit(lambda x: residuals(x) / 0.05, BOX, options={"absolute_sigma": True})
    assert result.covariance == pytest.approx(covariance, rel=1e-3)


def test_variables_that_offset_each_other_have_no_errors(caplog):
    result = fit(lambda x: residuals([x[0] / x[2], x[1]]), [*BOX, (1, 2)], [1, 1, 1.5])
    assert result.success
    assert np.isnan(result.standard_errors).tolist() == [True, False, True]
    assert "cannot tell x0 and x2 apart" in caplog.text


def test_a_short_fit_is_no_success_and_resumes(tmp_path):
    calls = []

    def counted(x):
        calls.append(x)
        return by_name(x)

    keys = {"x0": {"a": 1, "k": 3}, "bounds": dict(zip("ak", BOX, strict=True))}
    short = fit(counted, evaluations=9, folder=tmp_path, **keys)
    assert not short.success
    assert short.message.endswith("raise evaluations, and resume")
    resumed, whole = fit(counted, folder=tmp_path, resume=True, **keys), fit(by_name, **keys)
    assert (resumed.x, resumed.standard_errors) == (whole.x, whole.standard_errors)
    assert (resumed.success, resumed.extras) == (True, whole.extras)
    assert len({(one["a"], one["k"]) for one in calls}) == whole.nfev > len(calls) - short.nfev
    with (tmp_path / "evaluations.csv").open(newline="") as file:
        rows = [row for row in csv.DictReader(file) if row["stage"] == "fit"]
    assert [float(row["half"]) for row in rows] == [np.log(2) / float(row["k"]) for row in rows]


def test_a_callback_ends_a_fit():
    result = fit(residuals, BOX, callback=lambda intermediate_result: intermediate_result.nfev > 4)
    assert (result.success, result.message) == (False, "callback function requested stop early")
    assert result.nfev < 8


def test_a_file_of_settings_names_such_a_function(tmp_path, monkeypatch):
    (tmp_path / "line_model.py").write_text("def f(x):\n    return [x['a'] - 1, x['a'] - 3]\n")
    monkeypatch.syspath_prepend(tmp_path)
    tables = {
        "objective": {"function": "line_model:f"},
        "space": {"a": {"low": 0.0, "high": 5.0}},
        "algorithm": {"name": "least-squares"},
    }
    summary = minimise(validate(SearchConfig, tables, "test"), SerialCommunicator())
    assert (summary["best"]["a"], summary["fit"]["standard_errors"]["a"]) == pytest.approx((2, 1))


@pytest.mark.parametrize(
    ("f", "options", "error", "message"),
    [
        (lambda x: x @ x, {}, EvaluationError, "returned one number; return them in an array"),
        (lambda x: T[: 3 + (x[0] > 5)], {}, EvaluationError, "3 residuals at one point and 4"),
        (lambda x: 1j * x, {"max_failures": 3}, EvaluationError, "must be real numbers"),
        (residuals, {"constraints": Bounds(0, 1)}, ConfigError, "excludes the use of constraints"),
        (residuals, {"maximize": True}, ConfigError, "excludes maximize"),
        (residuals, {"noisy": True}, ConfigError, "excludes noisy"),
        (residuals, {"options": {"absolute_sigma": 1}}, ConfigError, "must be true or false"),
    ],
)
def test_what_cannot_be_fitted_is_refused(f, options, error, message):
    with pytest.raises(error, match=message):
        fit(f, BOX, **options)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "model"),
    [
        ("Misra1a", lambda b, x: b[0] * (1 - np.exp(-b[1] * x))),
        # The first start leads to a plateau.
        ("MGH17", lambda b, x: b[0] + b[1] * np.exp(-x * b[3]) + b[2] * np.exp(-x * b[4])),
    ],
)
def test_the_certified_results_of_nist(name, model):
    text = (NIST / f"{name}.dat").read_text()
    table = np.array([line.split() for line in re.findall(r"(?m)^ +b\d+ =(.*)", text)], float).T
    y, x = np.loadtxt(text.rpartition("Data:")[2].strip().splitlines()[1:]).T
    far = 10 * np.abs(table[:3]).max(axis=0)
    bounds = [*zip(-far * (table[2] < 0), far * (table[2] > 0), strict=True)]
    result = fit(lambda b: model(b, x) - y, bounds, table[0])
    assert result.success
    assert result.x == pytest.approx(table[2], rel=1e-4)
    assert result.standard_errors == pytest.approx(table[3], rel=1e-3)
