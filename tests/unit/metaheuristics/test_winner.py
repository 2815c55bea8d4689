"""A search evaluates its winner again, alone, if evaluations have overlapped."""

from collections import Counter
from functools import partial

import numpy as np
import pytest
from scipy.optimize import NonlinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import evaluation_name

minimize = partial(
    paropt_hpc.minimize, bounds=[(-3, 3)] * 2, evaluations=45, comm=SerialCommunicator()
)


def bowl(x):
    return 1 + ((x - 0.3) ** 2).sum()


def is_check():
    return evaluation_name().startswith("check")


@pytest.mark.parametrize(
    ("keys", "checks"), [({}, 0), ({"workers": map}, 1), ({"workers": map, "verify": False}, 0)]
)
def test_a_right_value_costs_one_call_if_evaluations_may_overlap(keys, checks):
    kinds = []
    result = minimize(lambda x: kinds.append(is_check()) or bowl(x), **keys)
    assert (result.success, result.nfev, kinds) == (True, 45, [False] * 45 + [True] * checks)


@pytest.mark.parametrize("unit", [1e-14, 1, 1e14])
@pytest.mark.parametrize("sign", [1, -1])
def test_a_wrong_value_is_replaced_and_is_no_success(unit, sign):
    def f(x):
        return {"value": sign * unit * (bowl(x) + np.pi * is_check()), "alone": is_check()}

    result = minimize(f, workers=map, maximize=sign < 0)
    assert (result.success, result.fun) == (False, sign * unit * (bowl(result.x) + np.pi))
    assert result.extras == {"alone": True}
    assert "share a file" in result.message


def test_a_wrong_end_of_a_front_is_no_success():
    result = minimize(lambda x: (bowl(x), x[0] + np.pi * is_check()), workers=map, outputs=2)
    assert not result.success
    assert np.isclose(result.fun[:, 1] - result.x[:, 0], np.pi).sum() == 1


def test_a_polished_point_is_confirmed_too():
    def f(x):
        return bowl(x) - np.pi * evaluation_name().startswith("polish")

    result = minimize(f, workers=map, polish=True)
    assert (result.success, result.fun) == (False, bowl(result.x))


@pytest.mark.parametrize("kind", ["normal", "count"])
def test_noise_is_named_and_refuses_nothing(kind, caplog):
    rng = np.random.default_rng(1)
    noise = rng.normal if kind == "normal" else partial(rng.integers, 9)
    result = minimize(lambda x: bowl(x) + noise(), workers=map)
    assert result.success
    assert "the objective is noisy" in result.message
    assert "the objective is noisy" in caplog.text


@pytest.mark.parametrize(("failures", "success"), [(3, True), (4, False)])
def test_a_value_that_cannot_be_confirmed_is_no_success(failures, success):
    left = [None] * failures
    result = minimize(lambda x: left.pop() if left and is_check() else bowl(x), workers=map)
    assert (result.success, "could not be confirmed" not in result.message) == (success, success)


@pytest.mark.parametrize("workers", [1, map])
def test_every_call_has_a_name_of_its_own(workers, tmp_path):
    def f(x):
        names.append(evaluation_name())
        return None if names[-1] == "evaluation-3" else bowl(x)

    def g(x):
        assert evaluation_name()
        return x[0]

    names, keys = [], {"constraints": NonlinearConstraint(g, -9, 9), "workers": workers}
    for budget in 40, 40:
        minimize(
            f, evaluations=budget, polish=True, retries=1, folder=tmp_path, resume=True, **keys
        )
    assert set(Counter(names).values()) == {1}
    assert {name.split("-")[0] for name in names} == {"evaluation", "check", "polish"}
    assert "evaluation-3-retry-1" in names
