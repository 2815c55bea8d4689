"""What `paropt optimize` and `paropt tune` make of their flags, and the figures that they print."""

import json
import math
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import numpy as np
import pytest
from command_line import command_line, lines_of

from paropt_hpc.cli import optimize_check, search, search_output
from paropt_hpc.metaheuristics import Columns, Moment, Real, Record, Space, Status
from paropt_hpc.metaheuristics.folder import read_evaluations

SEARCH = """
objective.function = "parabola:f"
space.x = { low = 0.0, high = 4.0 }
algorithm = { name = "grid", points = 5 }
run.plots = false
"""
SUMMARY = {
    "best": {"x": 0.123456789, "mode": "fast"},
    "best_f": 1.23456789012,
    "best_violation": 0.0,
    "front": None,
    "evaluations": 1200,
    "generations": 0,
    "failures": {},
    "causes": {},
    "reason": "budget",
    "wall_s": 8.0,
    "evaluations_per_s": 1234.5678,
    "ranks": 3,
}


@pytest.fixture
def paropt(tmp_path, monkeypatch, capsys):
    parabola = SimpleNamespace(f=lambda point: (point["x"] - 2.75) ** 2, nan=lambda _: math.nan)
    monkeypatch.setitem(sys.modules, "parabola", parabola)
    # The real one imports a large library.
    monkeypatch.setattr(search_output, "importance", lambda c, _: dict.fromkeys(c.names, 1.0))
    Path(tmp_path, "s.toml").write_text(SEARCH)
    return command_line(search, tmp_path, monkeypatch, capsys)


@pytest.fixture
def shown(paropt, capsys):
    return lambda: lines_of(capsys.readouterr().out)


@pytest.mark.parametrize("name", ["grid", "cmaes"])
def test_optimize_shows_and_saves_the_extras_of_the_best_point(paropt, name):
    sys.modules["parabola"].f = lambda point: {"value": -point["x"], "mass": 2 * point["x"]}
    Path("s.toml").write_text(SEARCH.replace('"grid", points = 5', f'"{name}"'))
    out = paropt("optimize s.toml --set budget.evaluations=20").out
    summary = json.loads(Path("runs/s/summary.json").read_text())
    assert summary["best_extras"] == {"mass": -2 * summary["best_f"]}
    assert out[2] == f"its mass {-2 * summary['best_f']:.6g}"


def test_optimize_lists_the_three_best_points(paropt):
    out = paropt("optimize s.toml").out
    assert out[1:3] == ["best value 0.0625", "evaluations 5"]
    assert out[-3] == "value 0.0625 0.5625 1.5625"
    assert out[-2] == "x 3 2 4 100%"
    assert out[-1] == "results in runs/s"


def test_optimize_resumes_in_the_folder_that_is_set(paropt):
    command = "optimize s.toml --set run.dir=own"
    paropt(f"{command} --set budget.evaluations=5")
    assert "own already holds the results" in paropt(command, 2).err[-1]
    assert paropt(f"{command} --resume").out[-1] == "results in own"
    assert len(read_evaluations(Path("own"))[1]) == 5


def test_a_search_without_a_value_fails(paropt):
    out, err = paropt("optimize s.toml --set objective.function=parabola:nan", 2)
    assert out[1:3] == ["success no", "best value none"]
    assert "no evaluation has returned a value" in err[-1]


@pytest.mark.parametrize(("name", "curves"), [("random", 0), ("de", 1)])
def test_only_a_population_has_a_curve_of_convergence(paropt, monkeypatch, name, curves):
    plots = MagicMock()
    monkeypatch.setattr(search_output, "find_spec", lambda name: True)
    for function in ("plot_evaluations", "plot_convergence", "plot_fit"):
        monkeypatch.setattr(search_output, function, getattr(plots, function))
    Path("s.toml").write_text(SEARCH.partition("algorithm")[0] + "budget.evaluations = 100")
    out = paropt(f"optimize s.toml --set algorithm.name={name}").out
    called = [one[0] for one in plots.mock_calls]
    assert called == ["plot_evaluations", *["plot_convergence"] * curves]
    assert sum(line.startswith("x ") for line in out) == 1
    assert sum(line.startswith("value ") for line in out) == 1 - curves


def test_check_evaluates_one_point_and_writes_no_result(paropt):
    assert paropt("optimize s.toml --check").out[:2] == ["point x = 2.0", "value 0.5625"]
    assert not Path("runs/s/summary.json").exists()
    err = paropt("optimize s.toml --check --set objective.function=parabola:nan", 2).err
    assert "the evaluation has failed" in err[-1]


def test_check_shows_changed_lines_the_end_of_the_output_and_new_files(paropt):
    Path("deck").write_text("title\nrate {x}\nend\n")
    Path("go.sh").write_text("touch z.out a.out; seq 11; echo careful >&2\n")
    objective = 'objective = { command = "sh go.sh", copies = ["go.sh"], templates = ["deck"] }'
    Path("s.toml").write_text(SEARCH.replace('objective.function = "parabola:f"', objective))
    out = paropt("optimize s.toml --check").out
    assert out[2].startswith("file deck, filled in from ")
    assert out[3] == "line 2: rate 2.0"
    assert out[4].startswith("file go.sh, copied from ")
    assert out[5:-2] == [
        "command sh go.sh",
        "stdout ...",
        *map(str, range(4, 12)),
        "stderr careful",
        "written a.out",
        "z.out",
    ]
    assert out[-2].startswith("value 11.0 ")


def test_check_cuts_long_lists_and_chooses_the_unit_of_time():
    assert optimize_check._some([*"abc"], 3) == [*"abc"]
    assert optimize_check._some([*"abcde"], 3) == [*"abc", "and 2 more"]
    texts = [optimize_check._duration(seconds) for seconds in (119, 120, 7140, 7200, 36_000_000)]
    assert texts == ["119 s", "2 min", "119 min", "2.0 h", "10,000.0 h"]


@pytest.mark.parametrize(
    ("count", "places"), [(17, [*range(1, 18)]), (20, [*range(1, 9), 0, *range(13, 21)])]
)
def test_check_shows_both_ends_of_a_long_curve(shown, count, places):
    at = np.arange(1.0, count + 1)
    about = {"name": "y", "columns": ("t", "y"), "origin": "lab.csv", "labels": None}
    measured = SimpleNamespace(x=None, calendar=None, y=2 * at, uncertainty=None, **about)
    quantities = [(measured, None, None, slice(1, None))]
    sigmas = np.r_[99, 7 * at]
    measurements = SimpleNamespace(quantities=quantities, uncertainties=sigmas, warnings=[])
    simulated = [SimpleNamespace(values=5 * at, origin="out.txt")]
    optimize_check._show_pairs(measurements, SimpleNamespace(simulated=simulated))
    assert shown() == [
        "measured y: column 'y' of lab.csv",
        "with out.txt",
        "at measured simulated difference assumed uncertainty",
        *(f"{i} {2 * i} {5 * i} {3 * i} {7 * i}" if i else "4 more" for i in places),
    ]


def test_tune_adds_trials_to_a_search_that_is_resumed(paropt, monkeypatch):
    Path("rows.csv").write_text("a,label\n" + "".join(f"{i % 7},{i % 7 // 4}\n" for i in range(40)))
    Path("t.toml").write_text('data = { train = "rows.csv", label = "label" }\ntrain.epochs = 1')
    space = 'space."train.lr" = { low = 0.01, high = 0.1 }'
    tune = 'tune = { train = "t.toml", sampler = "random", figure = "final_loss" }'
    Path("rate.toml").write_text(f"{tune}\n{space}")
    monkeypatch.setattr(search_output, "find_spec", lambda name: None)
    out = paropt("tune rate.toml --set tune.trials=2").out
    assert (out[2], out[-1]) == ("evaluations 2", "results in runs/rate")
    assert out[-2].startswith("no plot without matplotlib")
    assert "already holds the results" in paropt("tune rate.toml", 2).err[-1]
    assert paropt("tune rate.toml --set tune.trials=3 --resume").out[2] == "evaluations 3"
    checked = paropt("optimize runs/rate/config.toml --check").out
    first = read_evaluations(Path("runs/rate"))[1][0]
    assert checked[1] == f"value {first.values[0]!r}"
    assert len(read_evaluations(Path("runs/rate"))[1]) == 3


def test_every_figure_of_a_search_has_its_row(shown):
    counts = {"reused": 200, "earlier": 7, "pruned": 9, "kept": 999, "generations": 30}
    noise = {"best_error": 0.0123, "best_repeats": 16, "best_violation": 0.54321}
    failures = {"failures": {"raised": 4, "NaN": 2}, "causes": {"raised": "KeyError"}}
    search_output.search(SUMMARY | counts | noise | failures | {"success": False})
    assert shown()[1:] == [
        "success no",
        "best value, mean of 16 1.23456789",
        "its standard error 0.012",
        "constraint violation 0.5432",
        "evaluations 1,200",
        "known points, not run again 200",
        "earlier results 7",
        "stopped by the pruner 9",
        "saved evaluations 999 of 1,000; run.evaluations = true saves all",
        "generations 30",
        "failed 4 raised, 2 NaN",
        "raised, for instance KeyError",
        "ended by budget",
        "time 8.00 s",
        "evaluations/s 1,235",
        "ranks 3",
        "x 0.123457",
        "mode fast",
    ]


def test_searches_with_unlike_rows_are_compared(paropt):
    front = {"front": [{}, {}], "best": None, "kept": 1200, "ranks": 5}
    for name, summary in (("many", SUMMARY | front), ("one", SUMMARY)):
        Path(name).mkdir()
        Path(name, "summary.json").write_text(json.dumps(summary))
    out = paropt("compare many one").out
    assert out[:2] == ["many one", "front 2 points, in summary.json -"]
    assert (
        out[3] == "saved evaluations all, in evaluations.csv none; run.evaluations = true saves all"
    )
    assert out[-4:] == ["ranks 5 3", "best value - 1.23456789", "x - 0.123457", "mode - fast"]
    assert "--plot draws trainings" in paropt("compare many one --plot a.png", 2).err[0]


def test_the_best_points_are_feasible_and_the_variables_ordered_by_importance(shown):
    columns = Columns(Space({"a": Real(0, 1), "b": Real(0, 1)}))
    values = [[5.0, 0.0], [1.0, 0.5], [], [3.0, 0.0], [9.0, 0.0], [4.0, 0.0]]
    records = [
        Record(i, np.array([i / 10, i / 100]), one, Status.OK if one else Status.PRUNED)
        for i, one in enumerate(values)
    ]
    search_output.evaluations(columns, records, {"b": 0.7, "a": 0.3})
    assert shown() == [
        "evaluation 3 evaluation 5 evaluation 0 importance",
        "value 3 4 5",
        "b 0.03 0.05 0 70%",
        "a 0.3 0.5 0 30%",
    ]


def test_a_fit_has_the_error_of_each_parameter_and_the_difference_of_each_quantity(shown):
    columns = Columns(Space({"a": Real(0, 1), "k": Real(0, 1)}))
    quantities = {"y": {"measured": [1, 2, 3], "rms": 0.123456}, "z": {"measured": [4], "rms": 2}}
    fit = {"standard_errors": {"k": 0.01234, "a": None}, "quantities": quantities, "warnings": []}
    search_output._show_fit({"fit": fit, "best_row": [0.25, 0.75]}, columns)
    assert shown() == [
        "best fit standard error",
        "a 0.25 none",
        "k 0.75 0.0123",
        "measured values RMS difference",
        "y 3 0.1235",
        "z 1 2",
    ]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"best_f": 0.0}, True),
        ({"best_f": None}, False),
        ({"best_violation": 0.5}, False),
        ({"best_f": None, "front": [{}]}, True),
    ],
)
def test_a_result_is_a_feasible_point_or_a_front(changes, expected):
    assert search_output.has_result(SUMMARY | changes) is expected


def test_a_log_has_a_line_every_five_seconds_and_the_last_one(paropt, capsys):
    with search_output.search_progress(0) as observer:
        observer(Moment(0, 10, math.inf, 9.0, 1.0), 2.0)
        for generation, seconds in enumerate([6.5, 7.0, 11.5, 12.0, 14.0], 1):
            observer(Moment(generation, 10 + 30 * generation, 6 / generation, 9.0, 0.25), seconds)
    assert lines_of(capsys.readouterr().err) == [
        "paropt: 10 evaluations",
        "paropt: generation 2 best 3 70 evaluations, 12/s diversity 0.250",
        "paropt: generation 4 best 1.5 130 evaluations, 12/s diversity 0.250",
        "paropt: generation 5 best 1.2 160 evaluations, 12.5/s diversity 0.250",
    ]
    with search_output.search_progress(1) as observer:
        assert observer is None


def test_a_long_value_is_cut_to_60_characters():
    assert search_output._short([0.5, "a" * 56]) == "0.5 " + "a" * 56
    assert search_output._short([0.5, "a" * 57]) == "0.5 " + "a" * 53 + "..."
