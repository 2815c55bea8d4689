"""Least squares finds what `curve_fit` finds, and says what the data leave open."""

import csv
import json
import os
import signal
from pathlib import Path

import numpy as np
import pytest
from scipy.optimize import curve_fit

from paropt_hpc.cli.optimize_check import check_search
from paropt_hpc.cli.search_output import show_results
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, EvaluationError, StoppedError
from paropt_hpc.metaheuristics.calibration.simulations import Simulations
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.settings import validate

TIMES = np.arange(1, 21) / 4
NOISE = np.random.default_rng(0).normal(size=len(TIMES))
DECAY = "a * exp(-k * t)"
SPACE = {"a": {"low": 0.0, "high": 10.0}, "k": {"low": 0.01, "high": 10.0, "log": True}}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def decay(t, a, k):
    return a * np.exp(-k * t)


MEASURED = decay(TIMES, 3, 0.7) + 0.05 * NOISE


def settings(formula=DECAY, space=SPACE, y=MEASURED, *, digits=".8g", last="5", **tables):
    """Return the settings for a simulator that prints a formula at the times up to `last`."""
    Path("lab.csv").write_text(
        "t,y\n" + "".join(f"{t},{v}\n" for t, v in zip(TIMES, y, strict=True))
    )
    Path("model.awk").write_text(
        f'BEGIN {{ print "t y"; for (t = 0; t <= ({last}); t += 0.25) '
        f'printf "%g %{digits}\\n", t, {formula}; print "total =", a / k }}'
    )
    command = "awk " + " ".join(f"-v {name}={{{name}}}" for name in space) + " -f model.awk"
    base = {
        "objective": {"command": command},
        "space": space,
        "measured": {"y": {"file": "lab.csv"}},
        "budget": {"evaluations": 300},
        "run": {"dir": "run"},
    }
    merged = {name: base.get(name, {}) | tables.get(name, {}) for name in base | tables}
    return validate(SearchConfig, merged, "test").resolved()


def fit(*args, observer=None, **keys):
    return minimise(settings(*args, **keys), SerialCommunicator(), observer)


def rows(folder="run"):
    with Path(folder, "evaluations.csv").open(newline="") as file:
        return sorted(csv.DictReader(file), key=lambda row: int(row["number"]))


@pytest.mark.medium
@pytest.mark.parametrize("sigma", [None, 0.04 + 0.01 * TIMES])
def test_values_and_errors_are_those_of_curve_fit(sigma):
    own = {"file": "lab.csv", "uncertainty": None if sigma is None else sigma.tolist()}
    summary = fit(measured={"y": own})
    values, covariance = curve_fit(decay, TIMES, MEASURED, [3, 1], sigma, sigma is not None)
    assert [*summary["best"].values()] == pytest.approx(values, rel=2e-4)
    errors = np.sqrt(np.diag(covariance))
    assert [*summary["fit"]["standard_errors"].values()] == pytest.approx(errors, rel=1e-3)
    assert summary["fit"]["correlations"][0][1] == pytest.approx(
        covariance[0, 1] / errors.prod(), 1e-3
    )
    assert (summary["reason"], summary["success"]) == ("convergence", True)
    assert not summary["fit"]["warnings"]
    assert summary["evaluations"] == len(rows()) == len({(r["a"], r["k"]) for r in rows()}) < 70


@pytest.mark.medium
def test_few_printed_digits_get_longer_steps():
    summary = fit(digits=".2f")
    values, covariance = curve_fit(decay, TIMES, MEASURED, [3, 1])
    errors = np.sqrt(np.diag(covariance))
    assert (np.abs([*summary["best"].values()] - values) < 0.5 * errors).all()
    assert [*summary["fit"]["standard_errors"].values()] == pytest.approx(errors, rel=0.2)


@pytest.mark.medium
def test_parameters_that_the_data_cannot_tell_apart():
    more = {"b": {"low": 0.5, "high": 4.0}, "idle": {"low": 0.0, "high": 1.0}}
    report = fit(f"b * {DECAY}", SPACE | more)["fit"]
    assert [text.partition(":")[0] for text in report["warnings"]] == [
        "the data cannot tell a and b apart",
        "the data do not determine idle",
    ]
    error = np.sqrt(curve_fit(decay, TIMES, MEASURED, [3, 1])[1][1, 1])
    expected = {"a": None, "k": pytest.approx(error, rel=0.01), "b": None, "idle": None}
    assert report["standard_errors"] == expected


def test_one_value_cannot_tell_two_parameters_apart():
    config = settings().model_dump() | {"measured": {"total": 4.0}}
    summary = minimise(validate(SearchConfig, config, "test"), SerialCommunicator())
    assert summary["best"]["a"] / summary["best"]["k"] == pytest.approx(4, rel=1e-5)
    assert "cannot tell a and k apart" in summary["fit"]["warnings"][0]


@pytest.mark.medium
def test_a_bound_and_a_wrong_model_are_pointed_out():
    space = SPACE | {"a": {"low": 0.0, "high": 2.0}}
    summary = fit(DECAY, space, measured={"y": {"file": "lab.csv", "uncertainty": 0.05}})
    first, second = summary["fit"]["warnings"]
    assert "the fit misses y by" in first
    assert "a is at its bound" in second


@pytest.mark.medium
def test_further_starts_leave_a_local_minimum():
    space = {"a": {"low": 0.0, "high": 5.0}, "k": {"low": 0.5, "high": 10.0}}
    start = {"start": {"a": 1.0, "k": 2.0}}
    summary = fit("a * sin(k * t)", space, 2 * np.sin(7.3 * TIMES) + 0.1 * NOISE, algorithm=start)
    assert summary["best"] == pytest.approx({"a": 2, "k": 7.3}, rel=0.02)


@pytest.mark.medium
def test_a_guess_amid_output_that_ends_too_early():
    last = "a > 2.9 && a < 3.2 && k > 0.6 && k < 0.75 ? 5 : 1"
    summary = fit(last=last, algorithm={"start": {"a": 3.1999, "k": 0.61}})
    assert summary["best"] == pytest.approx({"a": 3, "k": 0.7}, rel=0.03)
    assert "ends too early" in summary["causes"]["raised"]


ALGORITHMS = [
    {"algorithm": {"name": "least-squares"}},
    {"algorithm": {"name": "random"}},
    {"algorithm": {"name": "de", "population": 24}},
    {"algorithm": {"name": "de", "population": 6}, "islands": {"count": 4}},
]


@pytest.mark.medium
@pytest.mark.parametrize("tables", ALGORITHMS)
def test_a_wrong_column_costs_one_batch(tables, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0})  # one program at a time
    monkeypatch.setattr(os, "sched_setaffinity", lambda *_: None)
    wrong = {"y": {"file": "lab.csv", "output_y": "level"}}
    with pytest.raises(
        EvaluationError, match=r"no table with the column 'level'.*correct the names"
    ):
        fit(measured=wrong, **tables)
    assert 20 <= len(rows()) < 30


@pytest.mark.medium
@pytest.mark.parametrize("tables", ALGORITHMS)
def test_a_solver_may_give_up_at_most_points(tables):
    config = settings(budget={"evaluations": 48}, **tables)
    iterations = 'BEGIN { if (a > 2) { print "iteration residual\\n0 1\\n50 0.1"; exit } }\n'
    Path("model.awk").write_text(iterations + Path("model.awk").read_text())
    summary = minimise(config, SerialCommunicator())
    assert summary["best"]["a"] <= 2
    assert summary["failures"]["raised"] > 3


@pytest.mark.medium
def test_a_limit_of_failures_replaces_the_first_batch():
    with pytest.raises(EvaluationError, match=r"max_failures \(30\)"):
        fit(measured={"y": {"value": 4, "label": "other"}}, run={"max_failures": 30})


@pytest.mark.medium
def test_a_misspelled_label_or_file_ends_the_search():
    with pytest.raises(EvaluationError, match=r"totall.*correct the names"):
        fit(measured={"y": {"value": 4, "label": "totall"}})
    command = "sh -c 'awk -v a={a} -v k={k} -f model.awk > results.txt'"
    with pytest.raises(EvaluationError, match=r"left no result\.txt, but results\.txt"):
        fit(objective={"command": command, "output": "result.txt"})


@pytest.mark.medium
def test_searches_without_a_result():
    assert "same value" in fit("1", budget={"evaluations": 30})["fault"]
    with pytest.raises(EvaluationError, match=r"evaluations in a row.*ends too early"):
        fit(last="1", run={"dir": "other", "max_failures": 5})


@pytest.mark.medium
@pytest.mark.parametrize("name", ["cmaes", "random"])
def test_the_best_point_of_another_algorithm_is_refined(name):
    space = SPACE | {"n": {"kind": "integer", "low": 0, "high": 1}}
    keys = {"algorithm": {"name": name}, "budget": {"evaluations": 90}}
    summary = fit(f"5 * n + {DECAY}", space, **keys)
    assert [*summary["best"].values()] == pytest.approx(
        [*curve_fit(decay, TIMES, MEASURED)[0], 0], 1e-3
    )
    assert [*summary["fit"]["standard_errors"]] == ["a", "k"]
    before = rows()
    assert {row["stage"] for row in before} == {"search", "fit"}
    assert fit(f"5 * n + {DECAY}", space, run={"resume": True}, **keys)["best"] == summary["best"]
    assert rows() == before


@pytest.mark.medium
@pytest.mark.parametrize("keys", [{"objective": {"noisy": True}}, {"algorithm": {"refine": False}}])
def test_a_fit_without_least_squares(keys):
    algorithm = {"name": "random"} | keys.pop("algorithm", {})
    summary = fit(budget={"evaluations": 20}, algorithm=algorithm, **keys)
    assert (summary["evaluations"], summary["fit"]["standard_errors"]) == (20, {})
    assert summary["fit"]["quantities"]["y"]["simulated"] == pytest.approx(
        decay(TIMES, **summary["best"])
    )


@pytest.mark.medium
@pytest.mark.parametrize("budget", [1, 2, 5, 12])
def test_a_small_budget_is_kept(budget):
    summary = fit(budget={"evaluations": budget})
    assert 0 < summary["evaluations"] <= budget
    assert "has not converged" in summary["fit"]["warnings"][-1]
    assert (summary["reason"], summary["success"]) == ("evaluations", False)
    assert summary["fault"].endswith("raise budget.evaluations, and resume")


def test_a_refinement_that_is_cut_short_advises_no_larger_budget():
    summary = fit(algorithm={"name": "random"}, budget={"evaluations": 12})
    assert not summary["success"]
    assert summary["fault"].endswith("with this point as algorithm.start")


@pytest.mark.medium
@pytest.mark.parametrize(
    ("formula", "last", "reason", "words"),
    [
        (DECAY, "k > 0.6 ? 1 : 5", "failures", "the program fails"),
        (DECAY, "a * k > 1.5 ? 1 : 5", "failures", "the program fails"),
        (f"(k > 0.6 ? 1e6 : 1) * {DECAY}", "5", "no progress", "a jump in the output"),
    ],
)
def test_a_fit_that_ends_on_a_slope_has_not_converged(formula, last, reason, words):
    summary = fit(formula, last=last, algorithm={"start": {"a": 2.0, "k": 0.3}})
    assert (summary["reason"], summary["success"]) == (reason, False)
    assert summary["fit"]["warnings"] == [summary["fault"]]
    assert words in summary["fault"]


@pytest.mark.medium
def test_failures_beyond_the_minimum_do_no_harm():
    summary = fit(last="k > 0.73 ? 1 : 5")
    assert [*summary["best"].values()] == pytest.approx(curve_fit(decay, TIMES, MEASURED)[0], 1e-4)
    assert (summary["success"], summary["fit"]["warnings"]) == (True, [])


@pytest.mark.medium
@pytest.mark.parametrize(("rate", "is_coarse"), [(2.0, True), (0.1, False)])
def test_the_error_of_the_interpolation_is_told(rate, is_coarse):
    at = TIMES - 0.125
    y = decay(at, 3, rate) + 0.005 * NOISE
    own = {"file": None, "value": y.tolist(), "at": at.tolist(), "output_x": "t"}
    summary = fit(measured={"y": own})
    assert ["too few rows" in text for text in summary["fit"]["warnings"]] == [True] * is_coarse
    assert abs(summary["best"]["a"] - 3) < 3 * summary["fit"]["standard_errors"]["a"]


@pytest.mark.medium
def test_correlated_parameters_get_their_errors():
    years, ends = 2000 + 4 * TIMES, {"a": 2e5, "k": 200.0, "c": 0.1}
    y = 370 + 8 * TIMES + 0.3 * TIMES**2 + 0.3 * NOISE
    space = {name: {"low": -end, "high": end} for name, end in ends.items()}
    summary = fit("a + k * (2000 + 4 * t) + c * (2000 + 4 * t)^2", space, y, digits=".15g")
    values, covariance = np.polyfit(years, y, 2, cov=True)
    assert [*summary["best"].values()] == pytest.approx(values[::-1], rel=1e-4)
    errors = np.sqrt(np.diag(covariance))[::-1]
    assert [*summary["fit"]["standard_errors"].values()] == pytest.approx(errors, rel=0.01)
    assert not summary["fit"]["warnings"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("formula", "digits", "share"),
    [
        (DECAY, ".17g", 1e-3),
        (DECAY, ".3g", 0.5),
        (f"{DECAY} * (1 + 1e-4 * sin(1e9 * (a + k) * (t + 1)))", ".17g", 0.2),
    ],
)
def test_a_fit_is_as_exact_as_the_program(formula, digits, share):
    summary = fit(formula, digits=digits)
    values, covariance = curve_fit(decay, TIMES, MEASURED, [3, 1], xtol=1e-14, ftol=1e-14)
    assert (np.abs([*summary["best"].values()] - values) < share * np.diag(covariance) ** 0.5).all()
    assert (summary["success"], summary["fit"]["warnings"]) == (True, [])


@pytest.mark.medium
def test_a_fit_without_saved_digits_goes_on_from_its_best_point():
    first, path = fit(budget={"evaluations": 14}), Path("run/simulated.jsonl")
    saved = [json.loads(line) for line in path.read_text().split("\n")[1:]]
    old = [{key: one[key] for key in one.keys() - {"rounding", "bias"}} for one in saved]
    path.write_text("".join("\n" + json.dumps(one) for one in old))
    before, resumed = rows(), fit(run={"resume": True})
    assert rows()[: len(before)] == before
    assert float(rows()[len(before)]["k"]) == pytest.approx(first["best"]["k"], rel=0.1)
    assert [*resumed["best"].values()] == pytest.approx(curve_fit(decay, TIMES, MEASURED)[0], 1e-4)
    assert resumed["success"]


@pytest.mark.medium
def test_a_stopped_fit_is_resumed_without_repeats():
    def stop(moment, seconds):
        if moment.evaluations == 11:
            os.kill(os.getpid(), signal.SIGUSR1)

    whole = fit(run={"dir": "whole"})
    with pytest.raises(StoppedError, match="best value so far"):
        fit(observer=stop)
    with Path("run/simulated.jsonl").open("a") as file:
        file.write('\n{"number": 99, "row": [0.')
    resumed = fit(run={"resume": True})
    assert (resumed["best"], resumed["fit"]) == (whole["best"], whole["fit"])
    assert [row["value"] for row in rows()] == [row["value"] for row in rows("whole")]
    with pytest.raises(ConfigError, match=r"cannot resume: measured\.y"):
        fit(y=MEASURED + 1, run={"resume": True})


@pytest.mark.medium
def test_a_second_ctrl_c_ends_the_simulations_at_once(monkeypatch):
    armed, press, run = Path("armed").absolute(), f"kill -INT {os.getpid()}", Simulations.run

    def arm_for_several(self, rows, *args):  # a single row takes no thread
        if len(rows) > 1:
            armed.touch()
        run(self, rows, *args)

    monkeypatch.setattr(Simulations, "run", arm_for_several)
    survived = Path("survived").absolute()
    Path("slow.sh").write_text(
        f"if rm '{armed}'; then {press}; sleep 1.5; {press}; sleep 60; touch '{survived}'; fi; "
        'awk "$@"'
    )
    with pytest.raises(KeyboardInterrupt):
        fit(objective={"command": "sh slow.sh -v a={a} -v k={k} -f model.awk"})
    assert not survived.exists()


def test_an_output_of_a_run_by_hand_is_not_used():
    Path("case").mkdir()
    Path("case/out.txt").write_text("t y\n0 1\n9 1\n")
    keys = {"objective": {"copies": ["case"]}, "budget": {"evaluations": 2}}
    summary = fit(measured={"y": {"file": "lab.csv", "output": "case/out.txt"}}, **keys)
    assert "left no case/out.txt" in summary["fault"]


def test_a_check_shows_the_pairs(capsys):
    check_search(settings(measured={"total": 4.3}), SerialCommunicator())
    shown = " ".join(capsys.readouterr().out.split())
    assert "y: column 'y' of lab.csv against 't' with column 'y' against 't' below 't y'" in shown
    assert f"0.25 {MEASURED[0]:.7g} 4.619936" in shown
    assert "total: the settings with 'total = 15.8114' in standard output" in shown


@pytest.mark.medium
def test_the_result_has_a_plot_and_the_residuals(capsys):
    config = settings(measured={"total": 4.3})
    show_results(minimise(config, SerialCommunicator()), config, Path("run"))
    assert "standard error" in capsys.readouterr().out
    assert Path("run/fit.png").read_bytes().startswith(b"\x89PNG")
    with Path("run/residuals.csv").open(newline="") as file:
        *curve, total = csv.DictReader(file)
    best = json.loads(Path("run/summary.json").read_text())["best"]
    differences = [float(row["difference"]) for row in curve]
    assert differences == pytest.approx(decay(TIMES, **best) - MEASURED, abs=1e-6)
    assert total["quantity"] == "total"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("formula", "model"),
    [(DECAY, decay), ("a * exp(-t / k)", lambda t, a, k: decay(t, a, 1 / k))],
)
@pytest.mark.parametrize("true", [3, 0.8])
def test_bounds_that_are_far_too_wide(formula, model, true):
    y = model(TIMES, 2, true) + 0.01 * NOISE
    summary = fit(formula, {"a": SPACE["a"], "k": {"low": 0.0, "high": 1e6}}, y)
    values, covariance = curve_fit(model, TIMES, y, [2, true])
    assert [*summary["best"].values()] == pytest.approx(values, rel=1e-3)
    errors = np.sqrt(np.diag(covariance))
    assert [*summary["fit"]["standard_errors"].values()] == pytest.approx(errors, rel=0.02)
    assert not summary["fit"]["warnings"]


def test_a_default_budget_that_misses_the_target_is_no_success(monkeypatch):
    monkeypatch.setattr("paropt_hpc.metaheuristics.settings.config._LEAST_SQUARES", 2)
    summary = fit(budget={"evaluations": None, "target": 1e-9})
    assert (summary["evaluations"] <= 6, summary["success"]) == (True, False)
