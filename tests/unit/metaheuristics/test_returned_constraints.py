"""The entry "constraints" of an objective's dict constrains the search."""

from functools import partial

import numpy as np
import pytest
from scipy.optimize import NonlinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, EvaluationError
from paropt_hpc.metaheuristics import Scalar, Status, Vectorised, read_evaluations

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator(), evaluations=300)
BOX = [(-2, 2)] * 2


def limited(x):
    """Return a bowl whose feasible minimum is 1, at (1, 0)."""
    return {"value": x[0] ** 2 + x[1] ** 2, "constraints": [1 - x[0], x[1] - 1]}


@pytest.mark.parametrize(
    ("f", "options"),
    [
        (limited, {}),
        (limited, {"vectorized": True}),
        (limited, {"workers": 2}),
        (limited, {"asynchronous": True}),
        (limited, {"polish": True}),
        (limited, {"noisy": True}),
        (lambda x: limited(x) | {"constraints": 1 - x[0]}, {}),
        (lambda x: limited(x) | {"constraints": {"load": 1 - x[0]}}, {}),
        (lambda x: limited(x) if x[1] < 0.5 else 9.0, {"x0": [0, 1]}),
    ],
)
def test_the_result_is_feasible(f, options):
    result = minimize(f, BOX, **options)
    assert result.success
    assert 1 <= result.x[0] < 1.1
    assert (result.maxcv, result.failures) == (0, {})
    assert result.extras["constraints"][0] == pytest.approx(1 - result.x[0])
    assert result.nfev <= 300


def test_finding_them_costs_one_call_and_a_resume_none(tmp_path):
    calls = []
    keys = {"f": lambda x: calls.append(x.tobytes()) or limited(x), "bounds": BOX}
    first = minimize(**keys, evaluations=45, folder=tmp_path, retries=2)
    assert len({*calls}) == first.nfev == 45
    assert calls.count(calls[0]) == 2
    _, records = read_evaluations(tmp_path)
    assert [one.values[1] for one in records] == [
        sum(max(0, g) for g in one.extras["constraints"]) for one in records
    ]
    assert (
        minimize(**keys, evaluations=90, folder=tmp_path, resume=True).nfev == len({*calls}) == 90
    )


def test_without_a_feasible_point_there_is_no_success():
    result = minimize(lambda x: {"value": x[0], "constraints": [-1, 3 + x[1]]}, BOX)
    assert not result.success
    assert result.message.startswith("no point is feasible")
    assert result.constr[0].tolist() == [0, result.maxcv] == [0, 3 + result.x[1]]


def test_they_add_to_those_of_scipy():
    calls, above = [], NonlinearConstraint(lambda x: x[1], 0.5, np.inf)
    result = minimize(lambda x: calls.append(tuple(x)) or limited(x), BOX, constraints=above)
    assert result.x == pytest.approx([1.05, 0.55], abs=0.05)
    assert min(x[1] for x in calls) >= 0.5
    assert result.nfev == len({*calls})
    assert [one.tolist() for one in result.constr] == [[0], [0, 0]]


def test_a_front_is_feasible():
    result = minimize(lambda x: limited(x) | {"value": [x[0], x[1] ** 2 - x[0]]}, BOX)
    assert result.fun.shape[1] == 2
    assert result.x[:, 0].min() >= 1


def test_a_search_that_has_ignored_them_is_not_overwritten(tmp_path):
    key = "limits"

    def f(x):
        return {"value": x[0], key: [1 - x[0]]}

    minimize(f, BOX, evaluations=20, folder=tmp_path)
    key = "constraints"
    with pytest.raises(ConfigError, match="cannot resume"):
        minimize(f, BOX, folder=tmp_path, resume=True)
    assert sum(bool(one.values) for one in read_evaluations(tmp_path)[1]) == 20


@pytest.mark.parametrize("entry", [[True, 0.5], [None], ["met"], [np.nan]])
def test_other_entries_fail_the_evaluation(entry):
    with pytest.raises(EvaluationError, match=r"at most 0 where they are met|returned NaN"):
        minimize(lambda x: {"value": x[0], "constraints": entry}, BOX, max_failures=3)


def test_an_objective_must_declare_them():
    rows = np.array([[0.0, 3.0], [2.0, 0.0]])
    for kind, f in (Scalar, limited), (Vectorised, lambda x: limited(x.T)):
        assert kind(f, constrained=True)(rows).columns().tolist() == [[9, 3], [4, 0]]
        results = kind(f)(rows)
        assert results.status[0] == Status.FATAL
        assert "set objective.constrained = true" in results.texts[0]
