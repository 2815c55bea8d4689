"""An equality that holds discrete variables in place, and the remedy."""

from functools import partial

import numpy as np
import pytest
from scipy.optimize import LinearConstraint, NonlinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Binary, Real

minimize = partial(
    paropt_hpc.minimize,
    lambda x: ((x.T - [1, 2, 3]) ** 2).sum(axis=-1),
    constraints=LinearConstraint([1, 1, 1], 6, 6),
    vectorized=True,
    comm=SerialCommunicator(),
)
REALS = [(-9, 9)] * 2
FEW_TRIES = {"constraints": NonlinearConstraint(lambda x: x.sum(axis=0), 6, 6)}
REMEDY = "method='box-cmaes' and options={'constraints': 'penalty'}"


@pytest.mark.parametrize(
    ("bounds", "keys", "is_told"),
    [
        ([range(9), *REALS], {}, True),
        ([Binary(), *REALS], {}, True),
        ([Real(0, 9, step=0.5), *REALS], FEW_TRIES, True),
        ([range(9)] * 3, FEW_TRIES | {"seed": 2, "method": "ipop-cmaes"}, True),
        ([range(9)] * 3, {}, False),  # it finds the minimum
        ([(0, 9), *REALS], {}, False),
        ([range(9), *REALS], {"target": 99}, False),
        ([range(9), *REALS], {"constraints": LinearConstraint([1, 1, 1], 6, 7)}, False),
    ],
)
def test_a_discrete_variable_that_is_stuck_is_no_success(bounds, keys, is_told, caplog):
    assert minimize(bounds, [0, 3, 3], 20, **keys).success != is_told
    assert caplog.text.count(REMEDY) == is_told


@pytest.mark.parametrize("keys", [{}, {"method": "random"}])
def test_integers_that_move_along_their_equality_get_none(keys, tmp_path, caplog):
    for _ in range(2):  # the second search has nothing left to evaluate
        assert minimize([range(9)] * 3, None, 200, folder=tmp_path, resume=True, **keys).success
    assert "equality" not in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize(
    ("weights", "is_stuck"),
    [([1] * 6, False), ([7, 11, 13, 17, 19, 23], True), ([0, 11, 13, 17, 19, 23], True)],
)
def test_points_that_are_feasible_by_chance_are_no_movement(weights, is_stuck, caplog):
    best, seen = np.array([3, 40, 7, 22, 9, 15]), set()
    found = paropt_hpc.minimize(
        lambda x: seen.update(map(tuple, x.T)) or ((x.T - best) ** 2).sum(axis=1),
        [range(51)] * 6, evaluations=3000, parallel=16, vectorized=True, comm=SerialCommunicator(),
        constraints=LinearConstraint(weights, best @ weights, best @ weights),
    )  # fmt: skip
    assert len(seen) > 10
    assert (found.fun > 100) == (REMEDY in caplog.text) == is_stuck


@pytest.mark.parametrize("vectorized", [False, True])
def test_the_reals_of_a_stuck_search_are_polished(vectorized, caplog):
    found = minimize([range(9), *REALS], [0, 3, 3], 200, vectorized=vectorized)
    assert found.x == pytest.approx([0, 2.5, 3.5], abs=1e-5)
    assert REMEDY in caplog.text


@pytest.mark.medium
def test_the_remedy_finds_the_minimum_without_a_warning(caplog):
    options = {"constraints": "penalty"}
    assert minimize([range(9), *REALS], method="box-cmaes", options=options).fun < 1e-6
    assert "equality" not in caplog.text
