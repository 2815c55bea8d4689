"""`success` means that the search has found what was asked for."""

from functools import partial

import numpy as np
import pytest
from scipy.optimize import LinearConstraint, NonlinearConstraint, rosen

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Columns, Integer, Outcome, Record, Space, Status
from paropt_hpc.metaheuristics.folder import read_evaluations
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.metaheuristics.trials.repeats import Repeats

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())
ASCENDING = LinearConstraint(np.diff(np.eye(8), axis=0), 0, np.inf)


def bowl(x):
    return ((x - 1.5) ** 2).sum() + 1


@pytest.mark.parametrize(
    ("settings", "success"),
    [
        ({"target": 0.5}, False),
        ({"target": 0.5, "parallel": 4}, False),
        ({"target": 0.5, "asynchronous": True}, False),
        ({"target": 99, "maximize": True}, False),
        ({"target": 50, "maximize": True}, True),
        ({"target": 1.5}, True),
        ({"target": 0.5, "evaluations": 100}, True),
        ({"target": 0.5, "tol": 0.01}, True),
    ],
    ids=str,
)
def test_a_target_that_the_default_budget_misses_is_no_success(settings, success):
    result = minimize(bowl, [(-5, 9)], **settings)
    assert (result.success, "short of the target" not in result.message) == (success, success)


@pytest.mark.parametrize("method", ["auto", "random", "de"])
@pytest.mark.parametrize(("target", "success"), [(0, True), (-1, False)])
def test_equal_values_are_a_success_if_they_reach_the_target(method, target, success):
    assert minimize(lambda x: 0.0, [(0, 1)] * 2, None, 60, method, target=target).success == success


def test_only_the_merged_parts_are_judged(tmp_path):
    def success(**run):
        config = SearchConfig(
            objective={"function": f"{__name__}:level"},
            space={"x": {"low": 0.0, "high": 1.0}},
            algorithm={"name": "random"},
            budget={"evaluations": 8},
            run={"dir": str(tmp_path), "resume": True, **run},
        )
        return minimise(config, SerialCommunicator())["success"]

    assert [success(parts=2, part=0), success(parts=2, part=1), success()] == [True, True, False]


def level(point):
    return 1.0


def test_a_lucky_value_whose_repeats_all_fail_is_no_success():
    calls = []

    def fading(x):
        calls.append(x)
        return bowl(x) if len(calls) <= 40 else None

    result = minimize(fading, [(-5, 9)], evaluations=50, noisy=True)
    assert not result.success
    assert "all repeats" in result.message


def test_integers_that_are_stuck_on_an_equality_are_no_success_even_if_resumed(tmp_path):
    equality = LinearConstraint([1, 3, 7, 11], 500, 500)
    for _ in range(2):
        result = minimize(
            bowl, Integer(0, 500, size=4), [500, 0, 0, 0], 10, constraints=equality,
            folder=tmp_path, resume=True,
        )  # fmt: skip
        assert not result.success
        assert "stuck" in result.message


@pytest.mark.parametrize(("options", "success"), [({}, True), ({"points": 5}, False)])
def test_a_grid_fits_into_its_budget_or_is_no_success(options, success):
    tried = []
    result = minimize(
        lambda x: tried.append(x) or bowl(x), [(0, 3)] * 4, None, 100, "grid", options=options
    )
    assert (result.success, np.ptp(tried, axis=0).all()) == (success, success)


@pytest.mark.parametrize("keys", [{}, {"asynchronous": True}, {"vectorized": True}], ids=str)
def test_points_that_a_linear_constraint_rejects_do_not_spend_the_budget(keys, tmp_path):
    def squares(x):
        called.extend(np.atleast_2d(x.T))
        return ((x.T - np.linspace(0.1, 0.9, 8)) ** 2).sum(axis=-1)

    called, call = [], {"constraints": ASCENDING, "folder": tmp_path, "resume": True} | keys
    assert minimize(squares, [(0, 1)] * 8, None, 60, **call).nfev == len(called) == 60
    result = minimize(squares, [(0, 1)] * 8, None, 150, **call)
    assert (result.nfev, len(called) - 3, result.success) == (150, 150, True)
    records = read_evaluations(tmp_path)[1]
    skipped = [one for one in records if one.status == Status.INFEASIBLE]
    assert len(skipped) == len(records) - 150 > 0
    assert not any(one.values or one.failed for one in skipped)


@pytest.mark.parametrize("asynchronous", [False, True])
def test_rejected_points_have_a_limit_of_their_own(asynchronous):
    never = LinearConstraint([[1]], 2, np.inf)
    result = minimize(bowl, [(0, 1)], None, 20, constraints=never, asynchronous=asynchronous)
    assert (result.nfev, result.success) == (0, False)


@pytest.mark.parametrize("seed", range(2))
def test_tol_does_not_stop_a_search_that_moves_along_a_valley(seed):
    result = minimize(lambda x: 10 + rosen(x), [(-5, 5)] * 5, tol=0.01, rng=seed, vectorized=True)
    assert (result.success, result.fun < 10.1, result.nfev < 5000) == (True, True, True)


@pytest.mark.parametrize("size", [1e-8, 1, 1e8])
def test_polishing_reaches_a_minimum_on_a_constraint_in_any_unit(size):
    ball = NonlinearConstraint(lambda x: 1e4 * (x**2).sum(), 0, 1e4)
    result = minimize(
        lambda x: size * ((x - 2) ** 2).sum(),
        [(-3, 3)] * 4,
        None,
        800,
        constraints=ball,
        polish=True,
    )
    assert result.fun / size == pytest.approx(9, abs=1e-7)
    assert result.maxcv == 0


@pytest.mark.parametrize(("ranks", "count"), [(1, 8), (4, 2)])
def test_copies_of_a_draw_on_other_ranks_do_not_shrink_the_standard_error(ranks, count):
    def evaluate(rows, stage, first):
        return [Record(i, rows[0], [[np.e, np.pi][i % 2]], stage=stage) for i in range(len(rows))]

    start = Outcome(np.zeros(1), 0.0, 0.0, 1, 0, {}, "evaluations", 0.0, [])
    repeats = Repeats(Columns(Space.box([0], [1])), [], evaluate, ranks)
    error = repeats.settle(start, [Record(0, np.zeros(1), [0.0])], 8).errors[0, 0]
    assert error == pytest.approx(np.std([np.e, np.pi] * 4, ddof=1) / count**0.5)
