"""`minimize` wastes no expensive call, and counts them all, also across a resume."""

import csv
import math
import multiprocessing as mp
import os
import signal
import time
from contextlib import suppress
from functools import partial

import numpy as np
import pytest
from scipy.optimize import NonlinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import StoppedError, VersionError
from paropt_hpc.metaheuristics import Isolated, Scalar, Status, evaluation_name
from paropt_hpc.metaheuristics.scipy_api.driver import ResumeState, read_notes

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
minimize = partial(
    paropt_hpc.minimize, bounds=[(-1, 1)] * 2, evaluations=40, comm=SerialCommunicator()
)
medium = partial(pytest.param, marks=pytest.mark.medium)


class Counted:
    """Counts the calls of a function in all workers, and stops the search in one of them."""

    def __init__(self, f, stop=None):
        self.f, self.stop, self.calls, self.parent = f, stop, mp.Value("i"), os.getpid()

    def __call__(self, x):
        with self.calls.get_lock():
            self.calls.value += 1
            if self.calls.value == self.stop:
                os.kill(self.parent, signal.SIGUSR1)
        return self.f(x)


def rows(folder):
    return [*csv.DictReader((folder / "evaluations.csv").read_text().splitlines())]


@pytest.mark.parametrize("after", [lambda: 0.0, lambda: 1 / 0])
def test_a_swallowed_time_limit_fails(after):
    def f(row):
        with suppress(BaseException):
            time.sleep(60)
        return after()

    assert Scalar(f, time_limit=0.01)(np.zeros((1, 1))).status[0] == Status.TIMEOUT


@pytest.mark.medium
def test_an_interrupted_child_does_not_answer_the_next_call():
    f = Isolated(os.system)
    assert f("true") == 0
    assert Scalar(lambda _: f("sleep 2; false"), time_limit=0.01)(np.zeros((1, 1))).status[0]
    assert f("true") == 0


@pytest.mark.parametrize("workers", [2, map])
def test_a_stop_starts_no_further_evaluation(workers, tmp_path):
    f = Counted(lambda x: int(evaluation_name().split("-")[1]), stop=5)
    with pytest.raises(StoppedError):
        minimize(f, popsize=20, workers=workers, folder=tmp_path)
    assert len(rows(tmp_path)) == f.calls.value <= 6
    assert all(float(row["value"]) == int(row["number"]) for row in rows(tmp_path))


@pytest.mark.medium
def test_results_are_saved_while_an_earlier_row_runs(tmp_path):
    def f(x):
        time.sleep(0.02)
        while not x.any() and len(rows(tmp_path)) < 3:
            time.sleep(0.01)
        return x @ x

    assert minimize(f, x0=[0, 0], evaluations=4, workers=2, folder=tmp_path, time_limit=30).fun == 0


@pytest.mark.parametrize("workers", [1, 2])
def test_constraints_run_once_for_each_point(workers, tmp_path):
    g, seen = Counted(np.sin), []
    confirmations = workers > 1
    for calls in 40 + confirmations, 43 + 2 * confirmations:  # a resume checks three points
        result = minimize(
            sum, x0=[0, 0], constraints=NonlinearConstraint(g, -0.5, 1), workers=workers,
            callback=lambda intermediate_result: seen.append(intermediate_result.constr[0].shape),
            folder=tmp_path, resume=True,
        )  # fmt: skip
        assert (g.calls.value, result.constr[0].tolist(), {*seen}) == (calls, [0, 0], {(2,)})


@pytest.mark.parametrize("retries", [0, 1])
def test_a_constraint_may_fail_at_an_infeasible_best_point(retries):
    g = Counted(lambda x: x + 0 / (g.calls.value - 41))
    result = minimize(sum, constraints=NonlinearConstraint(g, 2, 3), retries=retries)
    np.testing.assert_equal(result.maxcv, 2 - result.x.min() if retries else math.nan)


def test_a_constraint_may_fail_during_polishing():
    g = Counted(lambda x: x + 0 / (g.calls.value < 38))
    assert minimize(sum, constraints=NonlinearConstraint(g, -0.5, 1), polish=True).success


@pytest.mark.parametrize(
    ("f", "keys"),
    [
        (sum, {}),
        (sum, {"method": "random"}),
        medium(sum, {"noisy": True}),
        medium(sum, {"workers": 2}),
        medium(sum, {"vectorized": True}),
        medium(lambda x: (x[0], x[1] - x[0]), {}),
    ],
)
def test_nfev_is_the_same_after_a_resume(f, keys, tmp_path):
    limit = NonlinearConstraint(lambda x: np.where(x[1] > 0.3, math.nan, x[0]), -0.5, 1)
    search = partial(minimize, constraints=limit, evaluations=60, **keys)
    whole = search(counted := Counted(f), verify=False)
    assert whole.nfev == (
        search(f, vectorized=False).nfev if "vectorized" in keys else counted.calls.value
    )
    with pytest.raises(StoppedError):
        search(Counted(f, stop=counted.calls.value // 2), folder=tmp_path)
    for _ in range(2):
        resumed = search(Counted(f), folder=tmp_path, resume=True)
        if "noisy" in keys:  # it appends the new draws of its final mean
            resumed["evaluations"] = {key: one[:60] for key, one in resumed.evaluations.items()}
        np.testing.assert_equal(resumed, whole)


@pytest.mark.parametrize("text", ["", "[1]", "null", '{"discarded_calls": -1}'])
def test_damaged_notes_are_ignored_with_a_warning(text, tmp_path, caplog):
    (tmp_path / "minimize.json").write_text(text)
    assert read_notes(tmp_path) == ResumeState()
    assert "damaged" in caplog.text


def test_notes_of_a_later_release_are_refused(tmp_path):
    (tmp_path / "minimize.json").write_text('{"version": 2}')
    with pytest.raises(VersionError):
        read_notes(tmp_path)


def test_a_vectorized_call_has_the_name_of_its_first_row_with_a_table_too(tmp_path):
    names = []

    def f(x):
        names.append(evaluation_name())
        return (x * x).sum(axis=0)

    minimize(f, evaluations=20, options={"population": 10}, vectorized=True, folder=tmp_path)
    assert names[:2] == ["evaluation-1", "evaluation-11"]
