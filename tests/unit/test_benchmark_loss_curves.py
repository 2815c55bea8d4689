"""How the benchmark of loops turns losses into steps."""

import importlib
import math
from pathlib import Path

import numpy as np
import pytest

FALLING = -np.arange(31.0)[None]


@pytest.fixture
def curves(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    return importlib.import_module("slow_links.loss_curves")


@pytest.mark.parametrize("factor", [0.5, 1, 1.2, 15, 100])
def test_a_slower_descent_gets_its_factor(curves, factor):
    assert curves.steps_over_dense(FALLING, FALLING / factor) == pytest.approx(factor)


@pytest.mark.parametrize("last", [1000, np.inf, np.nan])
def test_a_loss_that_grows_diverges(curves, last):
    assert curves.steps_over_dense(FALLING, np.c_[FALLING[:, :-1], last]) == math.inf


def test_on_a_plateau_a_run_equals_itself_and_the_control_is_off(curves):
    dense, control = np.random.default_rng(0).normal(FALLING.clip(-5), 0.001, (2, 3, 31))
    equal = {"steps": 1, "by_seed": [1, 1, 1], "excess_loss": 0, "never_learns": False}
    assert curves.scores(dense, dense) == equal
    assert not curves.is_off(curves.scores(dense, dense))
    assert curves.is_off(curves.scores(dense, control))
    assert curves.excess_loss(dense, dense + np.log(1.02)) == pytest.approx(0.02)


@pytest.mark.parametrize(
    ("dense", "own", "expected"),
    [(8, 0.8, True), (30, 5, False), (0.3, 0.01, True), (0.3, 0.2, False)],
)
def test_a_run_never_learns_if_it_falls_far_less_and_not_far(curves, dense, own, expected):
    assert curves.never_learns(FALLING.clip(-dense), FALLING.clip(-own)) == expected


def test_a_run_that_stalls_counts_in_full(curves):
    assert curves.steps_over_dense(FALLING, FALLING.clip(-10)) == pytest.approx(2.9)


@pytest.mark.parametrize(("plateau", "target"), [(10, 10), (30, 22)])
def test_decaying_runs_aim_at_the_plateau_if_that_is_in_reach(curves, plateau, target):
    found = curves.steps_over_dense(FALLING, (FALLING + 2).clip(max=0), FALLING.clip(-plateau))
    assert found == pytest.approx((target + 2) / target)
