"""An automatic CMA-ES keeps a good start, and leaves a poor one."""

import json
import pickle
import subprocess
import sys

import numpy as np
import pytest

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Record, Space, Status, make, make_sampler
from paropt_hpc.metaheuristics.algorithms.initial_guess import WIDE, InitialGuessRule
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import load_saved, load_search

BOX = [(-5, 5)] * 4
NEEDLE = np.array([3.0, -3.0, 3.0, -3.0])
GUESS = NEEDLE + 0.03
FILE = """
objective.function = "needle_model:f"
space.x = {{low = -5, high = 5, size = 4}}
algorithm.start = {start}
budget.evaluations = 700
run = {{dir = "run", plots = false}}
"""
MODEL = """
def f(point):
    x = point["x"]
    return min(1 + (x**2).sum(), 300 * ((x - [3, -3, 3, -3]) ** 2).sum())
"""


def needle(x, floor=0.0):
    """A wide valley of depth 1, and a narrow one of depth `floor`."""
    return np.minimum(1 + (x**2).sum(-1), floor + 300 * ((x - NEEDLE) ** 2).sum(-1))


def trap(x):
    return needle(x, 5.0)


def search(f=needle, **settings):
    return minimize(f, BOX, **{"evaluations": 700, "comm": SerialCommunicator()} | settings)


def points_of(f=needle, **settings):
    points = []
    search(lambda x: points.append(x.tolist()) or f(x), **settings)
    return points


@pytest.mark.parametrize(
    "settings",
    [{}, {"parallel": 16}, {"asynchronous": True}, {"asynchronous": True, "parallel": 8}],
    ids=str,
)
def test_a_good_guess_is_kept(settings):
    result = search(x0=GUESS, **settings)
    assert result.fun < 1e-3
    assert search(x0=GUESS, method=result.method, **settings).fun >= 1


@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("x0", [None, [-4, 4, -4, 4]], ids=["alone", "beside a poor guess"])
def test_the_best_earlier_result_is_kept(x0, asynchronous, tmp_path):
    row = ",".join(map(str, [*GUESS, needle(GUESS)]))
    (tmp_path / "lab.csv").write_text(f"x0,x1,x2,x3,value\n{row}\n4,4,4,4,65\n")
    assert search(x0=x0, earlier=tmp_path / "lab.csv", asynchronous=asynchronous).fun < 1e-3


def test_a_guess_is_kept_in_a_maximization_and_under_constraints():
    assert search(lambda x: -needle(x), x0=GUESS, maximize=True).fun > -1e-3
    optimize = pytest.importorskip("scipy.optimize")
    above = optimize.LinearConstraint([1, 0, 0, 0], -np.inf, 3.1)
    assert search(x0=GUESS, constraints=above).fun < 1e-3


@pytest.mark.parametrize("x0", [NEEDLE, GUESS], ids=["in it", "beside it"])
@pytest.mark.parametrize("settings", [{}, {"asynchronous": True}, {"tol": 0.01}], ids=str)
def test_a_poor_local_minimum_is_left(x0, settings):
    assert search(trap, x0=x0, evaluations=1500, **settings).fun < 1.05


def test_the_wide_leg_returns_to_a_better_valley_for_the_last_digits():
    algorithm, widened = make("cmaes", BOX, keep_start=True), []
    algorithm.start_from(GUESS)
    for _ in range(400):
        algorithm.advance(lambda x: needle(x, 0.5), 1)
        if algorithm.state_dict()["start_leg"] == WIDE:
            widened.append(algorithm.best_f - 0.5)
    assert 1e-9 < widened[0] < 1e-2
    assert widened[-1] < 1e-12


def test_late_samples_do_not_lead_back_into_a_poor_minimum():
    sampler = make_sampler("steady-box-cmaes", Space.box(-5, [5] * 4), keep_start=True)
    sampler.start_from(NEEDLE)
    running, best = [(0, NEEDLE)], np.inf
    for number in range(1, 3000):
        running.append((number, sampler.suggest(number)))
        if len(running) == 32:
            ended, row = running.pop(0)
            sampler.tell(Record(ended, row, [float(trap(row))], Status.OK))
            best = min(best, trap(row))
    assert best < 1.05


@pytest.mark.parametrize(
    ("settings", "method"),
    [
        ({}, "box-cmaes"),
        ({"parallel": 16}, "box-cmaes"),
        ({"x0": [-4, 4, -4, 4]}, "box-cmaes"),
        ({"x0": GUESS, "options": {"sigma": 0.2}}, "box-cmaes"),
        ({"options": {"start": GUESS}}, "box-cmaes"),
    ],
    ids=["no start", "parallel", "a beaten guess", "options", "the option start"],
)
def test_other_searches_have_the_points_of_the_named_algorithm(settings, method):
    settings = {"evaluations": 200} | settings
    assert points_of(**settings) == points_of(method=method, **settings)


@pytest.mark.parametrize("name", ["cmaes", "box-cmaes"])
def test_a_state_continues_bitwise_in_every_leg(name):
    whole, parts = (make(name, BOX, keep_start=True) for _ in range(2))
    for algorithm in whole, parts:
        algorithm.start_from(GUESS)
    for _ in range(150):
        state, parts = pickle.dumps(parts.state_dict()), make(name, BOX, keep_start=True)
        if whole.generation:
            parts.load_state_dict(pickle.loads(state))
        else:
            parts.start_from(GUESS)
        np.testing.assert_array_equal(parts.ask(), whole.ask())
        for algorithm in whole, parts:
            algorithm.advance(lambda x: needle(x, 0.5), 1)
    assert whole.state_dict()["start_leg"] == WIDE


@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("begun", ["auto", "named"])
@pytest.mark.parametrize("resumed", ["auto", "named"])
def test_a_resumed_search_keeps_its_rule(begun, resumed, asynchronous, tmp_path):
    names = {"auto": "auto", "named": "steady-box-cmaes" if asynchronous else "box-cmaes"}
    call = {"x0": GUESS, "asynchronous": asynchronous}
    whole = search(method=names[begun], evaluations=240, **call)
    call |= {"folder": tmp_path, "resume": True}  # in an empty folder, this is a new search
    search(method=names[begun], evaluations=36, **call)
    parts = search(method=names[resumed], evaluations=240, **call)
    assert (parts.fun, parts.x.tolist()) == (whole.fun, whole.x.tolist())
    assert hasattr(load_saved(tmp_path).algorithm, "keep_start") == (begun == "auto")


@pytest.mark.parametrize("start", [f"{{x = {GUESS.tolist()}}}", str(GUESS.tolist())])
def test_a_file_keeps_its_start(start, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "needle_model.py").write_text(MODEL)
    (tmp_path / "fit.toml").write_text(FILE.format(start=start))
    config = load_search(tmp_path / "fit.toml", ["run.resume=true"])
    assert minimise(config, SerialCommunicator())["best_f"] < 1e-3


def refined(start, *, running=1, resumed_at=None, **options):
    """Return the records of ``tpe-cmaes``, whose exploration is random and thus quick."""
    pytest.importorskip("optuna")
    pytest.importorskip("cmaes")

    def new(records):
        space = Space.box(-5, [5] * 4)
        sampler = make_sampler("tpe-cmaes", space, explore=10, startup=10, **options)
        sampler.start_from(start)
        for record in records:
            sampler.tell(record)
        return sampler

    sampler, queue, records = new([]), [], []
    for number in range(300):
        sampler = new(records) if number == resumed_at else sampler
        queue.append((number, sampler.suggest(number) if number else start))
        if len(queue) == running:
            ended, row = queue.pop(0)
            records.append(Record(ended, row, [float(needle(row))], Status.OK))
            sampler.tell(records[-1])
    return records


@pytest.mark.parametrize(("running", "resumed_at"), [(1, None), (16, None), (16, 150)])
def test_a_short_search_keeps_a_good_guess(running, resumed_at):
    records = refined(GUESS, running=running, resumed_at=resumed_at, keep_start=True)
    assert min(one.values[0] for one in records) < 0.1


def test_a_short_search_resumes_bitwise_and_ignores_a_beaten_guess():
    def rows(start, **settings):
        return [one.row.tolist() for one in refined(start, **settings)]

    whole = rows(GUESS, keep_start=True)
    assert whole == rows(GUESS, keep_start=True, resumed_at=20) != rows(GUESS)
    assert whole == rows(GUESS, keep_start=True, resumed_at=150)
    assert rows(-1.5 * NEEDLE, keep_start=True) == rows(-1.5 * NEEDLE)


def test_the_default_for_few_evaluations_keeps_the_start_of_a_file(tmp_path, monkeypatch):
    pytest.importorskip("optuna")
    pytest.importorskip("cmaes")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "needle_model.py").write_text(MODEL)
    (tmp_path / "fit.toml").write_text(FILE.format(start=f"{{x = {(NEEDLE + 0.02).tolist()}}}"))
    config = load_search(tmp_path / "fit.toml", ["budget.evaluations=120"])
    assert minimise(config, SerialCommunicator())["best_f"] < 0.2
    saved = load_saved(tmp_path / "run").algorithm
    assert (saved.name, saved.keep_start) == ("tpe-cmaes", True)


@pytest.mark.medium
@pytest.mark.needs_mpi
def test_the_command_resumes_bitwise_in_a_new_process(tmp_path):
    (tmp_path / "needle_model.py").write_text(MODEL)
    (tmp_path / "fit.toml").write_text(FILE.format(start=f"{{x = {GUESS.tolist()}}}"))
    for folder, generations in ("whole", 55), ("parts", 3), ("parts", 55):
        settings = ["--set", f"run.dir={folder}", "--set", f"budget.generations={generations}"]
        command = [sys.executable, "-m", "paropt_hpc", "optimize", "fit.toml", "--resume"]
        subprocess.run([*command, *settings], cwd=tmp_path, check=True, capture_output=True)
    whole, parts = (
        json.loads((tmp_path / one / "summary.json").read_text()) for one in ("whole", "parts")
    )
    assert parts["best"] == whole["best"]
    assert whole["best_f"] < 1e-3


@pytest.mark.parametrize("order", [1, -1])
def test_a_feasible_point_is_the_anchor_even_if_an_infeasible_one_has_a_smaller_value(order):
    rule = InitialGuessRule.of(Space.box([0], [1]))
    for x, f, violation in [(0.1, 0.0, 2.0), (0.9, 7.0, 0.0)][::order]:
        rule.offer(np.array([x]), f, violation)
    assert (rule.anchor.tolist(), rule.score.tolist()) == ([0.9], [0.0, 7.0])
