"""The Pareto front of all evaluations."""

from functools import partial

import numpy as np
import pytest
from scipy.optimize import LinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Space, evaluation_name, non_dominated_ranks
from paropt_hpc.metaheuristics.pareto_front import Front
from paropt_hpc.metaheuristics.settings.config import load_saved

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())


@pytest.mark.parametrize("outputs", [2, 3])
@pytest.mark.parametrize("parts", [1, 7])
def test_it_has_each_unbeaten_point_once(outputs, parts):
    f = np.random.default_rng(0).dirichlet([1] * outputs, 1100).round(1)
    front = Front(Space.box([0] * outputs, 1), outputs)
    for some in np.array_split(f, parts):
        front.add(some, some)
    np.testing.assert_array_equal(front.x, np.unique(f[non_dominated_ranks(f) == 0], axis=0))


def test_thinning_keeps_the_ends_and_spreads_the_rest():
    front, x = Front(Space.box(0, 1), 2), np.linspace(0, 1, 10_001)[:, None] ** 2
    front.add(x, x * [1, -1])
    front.bound(1, 100)
    assert len(front.x) == 7500
    front.thin(5)
    assert front.x.ravel() == pytest.approx([0, 0.25, 0.5, 0.75, 1], abs=1e-3)


@pytest.mark.medium
@pytest.mark.parametrize("bounds", [(-5, 5), range(-5, 6)])
def test_no_evaluation_beats_a_resumed_front(tmp_path, bounds):
    seen = []

    def gains(x):
        values = -((x - 3 * np.eye(3, 4)) ** 2).sum(axis=1)
        if not evaluation_name().startswith("check"):
            seen.append(values)
        return values

    for budget in 400, 450:
        keys = {"parallel": 16, "maximize": [True] * 3, "folder": tmp_path, "resume": True}
        found = minimize(gains, [bounds] * 4, None, budget, **keys)
    unbeaten = np.array(seen)[non_dominated_ranks(-np.array(seen)) == 0]
    assert {*map(tuple, found.fun)} <= {*map(tuple, unbeaten)}
    assert len(np.unique(found.x, axis=0)) == len(found.x) == min(100, len(unbeaten))
    assert load_saved(tmp_path).algorithm.population == (16 if bounds == (-5, 5) else 100)


@pytest.mark.parametrize("bounds", [(0, 1), range(2)])
def test_an_equality_of_reals_gets_a_warning(bounds, caplog):
    minimize(tuple, [bounds] * 2, [0, 1], 8, outputs=2, constraints=LinearConstraint([1, 1], 1, 1))
    assert ("eliminate a variable" in caplog.text) == (bounds == (0, 1))
