"""Each evaluation is written to the table soon after its end; a resumed run reads it there."""

import csv
import os
import signal
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError, EvaluationError, StoppedError
from paropt_hpc.metaheuristics.history.table import Table
from paropt_hpc.metaheuristics.islands import cache, recording
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.objectives import evaluation
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.settings import validate

SPACE = {
    "x": {"low": -5.0, "high": 5.0, "size": 2},
    "a, b": {"kind": "integer", "low": 1, "high": 9},
    "mode": {"kind": "categorical", "choices": ['say "hi"', "two\nlines", 3]},
}
called = []  # the points passed to the functions below
resuming = []  # not empty in a resumed run


def bowl(values):
    called.append(values)
    if values["x"][0] > 4:
        raise ValueError('too far,\n"really"')
    return float((values["x"] ** 2).sum() + values["a, b"])


def interrupted(values):
    """Return the value of `bowl`; Ctrl-C interrupts the 31st evaluation."""
    if len(called) == 30 and not resuming:
        raise KeyboardInterrupt
    return bowl(values)


def several_interrupted(values):
    interrupted(values)
    return list(values["x"])


recovered = []  # not empty once the function below has recovered


def recovering_bowl(values):
    """Fail in the 5th evaluation and interrupt the 36th, unless recovered."""
    if not recovered and len(called) in (4, 35):
        called.append(values)
        raise ValueError("not now") if len(called) == 5 else KeyboardInterrupt
    called.append(values)
    return float((values["x"] ** 2).sum() + values["a, b"])


def signalled(values):
    """Return the value of `bowl`; the user presses Ctrl-C during the 13th evaluation."""
    if len(called) == 12 and not resuming:
        os.kill(os.getpid(), signal.SIGINT)
    return bowl(values)


def failing(values):
    """Fail from the 9th evaluation on."""
    called.append(values)
    if len(called) >= 9:
        raise RuntimeError("out of licences")
    return 0.0


def reading(values):
    called.append(len(lines_of("run")))
    return 0.0


def several(values):
    return [*values["x"], max(0.0, -values["x"][0])]


def search(folder, function="bowl", *, generations=5, run=None, **tables):
    """Search in a folder, and return the summary."""
    called.clear()
    resuming[:] = [True] if run and "resume" in run else []
    settings = {
        "objective": {"function": f"{__name__}:{function}"},
        "space": SPACE,
        "algorithm": {"name": "de", "population": 10},
        "budget": {"generations": generations},
        "run": {"dir": str(folder), **(run or {})},
    }
    settings |= tables
    return minimise(validate(SearchConfig, settings, "test"), SerialCommunicator())


def lines_of(folder):
    with Path(folder, "evaluations.csv").open(newline="") as file:
        return list(csv.DictReader(file))


def without_seconds(folder):
    return [{**line, "seconds": ""} for line in lines_of(folder)]


def test_a_line_for_each_evaluation(tmp_path):
    summary = search(tmp_path)
    lines = lines_of(tmp_path)
    assert len(lines) == len(called) == summary["evaluations"] == summary["kept"] == 50
    assert list(lines[0]) == [
        "number", "island", "generation", "x[0]", "x[1]", "a, b", "mode", "value", "status",
        "cause", "seconds",
    ]  # fmt: skip
    assert [int(line["number"]) for line in lines] == list(range(1, 51))
    assert [int(line["generation"]) for line in lines] == sorted([*range(1, 6)] * 10)
    failed = 0
    for line, values in zip(lines, called, strict=True):
        assert [float(line["x[0]"]), float(line["x[1]"])] == values["x"].tolist()
        assert (line["a, b"], line["mode"]) == (str(values["a, b"]), str(values["mode"]))
        assert float(line["seconds"]) >= 0
        if values["x"][0] > 4:
            failed += 1
            assert (line["value"], line["status"]) == ("", "raised")
            assert line["cause"] == 'ValueError: too far, "really"'
        else:
            assert float(line["value"]) == (values["x"] ** 2).sum() + values["a, b"]
            assert line["status"] == "ok"
    assert failed == summary["failures"]["raised"]


def test_an_evaluation_is_on_disk_before_the_next_begins(tmp_path, monkeypatch):
    monkeypatch.setattr(recording, "_PAUSE", 0)
    monkeypatch.chdir(tmp_path)
    search("run", "reading", generations=2)
    assert called == list(range(20))


@pytest.mark.parametrize(
    ("seconds", "vectorized", "sizes"),
    [(1 / 4, False, [4] * 5), (1, False, [1] * 20), (1, True, [10] * 2)],
)
def test_only_a_call_of_a_second_is_written_at_once(
    seconds, vectorized, sizes, tmp_path, monkeypatch
):
    def f(x):
        clock.now += seconds
        return x[0]

    def append(table, records, sync=False):
        written.extend([(len(records), sync)] * bool(records))

    written, clock = [], SimpleNamespace(now=0, perf_counter=lambda: clock.now)
    monkeypatch.setattr(recording, "time", clock)
    monkeypatch.setattr(recording, "_OVERDUE", 3600)
    monkeypatch.setattr(evaluation, "time", clock)
    monkeypatch.setattr(Table, "append", append)
    options = {"options": {"population": 10}, "vectorized": vectorized, "folder": tmp_path}
    minimize(f, [(0, 1)], evaluations=20, comm=SerialCommunicator(), **options)
    assert written == [(size, seconds == 1) for size in sizes]


def test_quick_evaluations_are_written_during_a_long_one(tmp_path, monkeypatch):
    def f(x):
        called.append(x)
        if len(called) == 2:
            outcomes.append(written.wait(60))
        return x[0]

    def append(table, records, sync=False):
        if records:
            written.set()

    called, outcomes, written = [], [], threading.Event()
    monkeypatch.setattr(recording, "_PAUSE", 1e9)
    monkeypatch.setattr(recording, "_OVERDUE", 0)
    monkeypatch.setattr(Table, "append", append)
    minimize(f, [(0, 1)], evaluations=4, folder=tmp_path, comm=SerialCommunicator())
    assert outcomes == [True]


def test_a_killed_run_repeats_only_running_and_failed_evaluations(tmp_path):
    whole = search(tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):  # not an Exception: nothing is saved after it
        search(tmp_path / "parts", "interrupted")
    lines = without_seconds(tmp_path / "parts")
    assert len(lines) == 30
    failed = sum(line["status"] != "ok" for line in lines)
    resumed = search(tmp_path / "parts", "interrupted", run={"resume": True})
    # Three stored points are checked first, and last the winner, which the checkpoint lacks.
    assert len(called) == 4 + 20 + failed
    assert resumed["best_row"] == whole["best_row"]
    assert resumed["failures"] == whole["failures"]
    order = sorted(without_seconds(tmp_path / "parts"), key=lambda line: int(line["number"]))
    assert order == without_seconds(tmp_path / "whole")


@pytest.mark.parametrize("evaluator", ["rows", "manager"])
def test_ctrl_c_does_not_wait_for_the_end_of_the_generation(tmp_path, caplog, evaluator):
    caplog.set_level("INFO")
    whole = search(tmp_path / "whole")
    with pytest.raises(StoppedError, match="after 13 evaluations") as stopped:
        search(tmp_path / "parts", "signalled", run={"evaluator": evaluator})
    assert "stopping after the running evaluations; Ctrl-C again" in caplog.text
    lines = lines_of(tmp_path / "parts")
    best = min(float(line["value"]) for line in lines if line["value"])
    assert f"the best value so far is {best:.10g} at x = " in str(stopped.value)
    assert len(called) == len(lines) == 13
    failed = sum(line["status"] != "ok" for line in lines[10:])
    resumed = search(tmp_path / "parts", "signalled", run={"resume": True})
    assert len(called) == 3 + 50 - 13 + failed
    assert resumed["best_row"] == whole["best_row"]


def test_too_many_failures_do_not_wait_for_the_end_of_the_generation(tmp_path):
    with pytest.raises(EvaluationError, match=r"^5 evaluations in a row.*5 raised of 13.*licences"):
        search(tmp_path, "failing", run={"max_failures": 5})
    assert len(called) == len(lines_of(tmp_path)) == 13


def test_evaluations_are_results_and_those_of_another_search_are_refused(tmp_path):
    with pytest.raises(KeyboardInterrupt):
        search(tmp_path, "interrupted")
    with pytest.raises(ConfigError, match="already holds the results of a run"):
        search(tmp_path)
    with pytest.raises(ConfigError, match=r"objective.function was '.*:interrupted' in .*:bowl'"):
        search(tmp_path, run={"resume": True})
    with pytest.raises(ConfigError, match=r"run\.seed was 0"):
        search(tmp_path, "interrupted", run={"resume": True, "seed": 1})
    assert len(lines_of(tmp_path)) == 30
    search(tmp_path, run={"overwrite": True}, generations=1)
    assert len(lines_of(tmp_path)) == 10
    search(tmp_path, run={"overwrite": True, "evaluations": False}, generations=1)
    assert not (tmp_path / "evaluations.csv").exists()


def test_a_truncated_line_is_evaluated_again(tmp_path):
    search(tmp_path, generations=2)
    path = tmp_path / "evaluations.csv"
    path.write_text(path.read_text()[:-30])
    search(tmp_path, run={"resume": True}, generations=3)
    assert len(called) == 3 + 10


@pytest.mark.medium
def test_only_the_first_short_evaluations_are_kept_by_default(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "_CHEAP", 1e9)  # all are short
    auto, every, none = (
        search(tmp_path / str(kept), generations=150, run={"evaluations": kept})
        for kept in ("auto", True, False)
    )
    assert 1000 <= auto["kept"] == len(lines_of(tmp_path / "auto")) < 1010
    assert every["kept"] == len(lines_of(tmp_path / "True")) == 1500 - every["reused"]
    assert none["kept"] == 0
    assert auto["best_row"] == every["best_row"] == none["best_row"]
    resumed = search(tmp_path / "auto", generations=160, run={"resume": True})
    assert resumed["kept"] == auto["kept"]


def test_evaluations_of_benchmarks_are_kept_on_request(tmp_path):
    sphere = {"objective": {"benchmark": "sphere", "dimension": 3}, "space": {}}
    found = [search(tmp_path / str(kept), run={"evaluations": kept}, generations=30, **sphere)
             for kept in ("auto", True)]  # fmt: skip
    assert [summary["kept"] for summary in found] == [0, 300]
    assert found[0]["best_row"] == found[1]["best_row"]
    line = min(lines_of(tmp_path / "True"), key=lambda line: float(line["value"]))
    assert [float(line[f"x{i}"]) for i in range(3)] == found[1]["best_row"]


def test_several_objectives_and_a_violation(tmp_path):
    objective = {"function": f"{__name__}:several", "outputs": 2, "constrained": True}
    search(tmp_path, objective=objective, algorithm={"name": "nsga2", "population": 10})
    for line in lines_of(tmp_path):
        assert (line["value_1"], line["value_2"]) == (line["x[0]"], line["x[1]"])
        assert float(line["violation"]) == max(0, -float(line["x[0]"]))


def test_a_killed_search_of_several_objectives_is_resumed(tmp_path):
    tables = {
        "objective": {"function": f"{__name__}:several_interrupted", "outputs": 2},
        "algorithm": {"name": "nsga2", "population": 10},
    }
    whole = search(tmp_path / "whole", run={"seed": 0}, **tables | {"budget": {"generations": 2}})
    with pytest.raises(KeyboardInterrupt):
        search(tmp_path / "parts", **tables)
    lines = lines_of(tmp_path / "parts")
    assert len(lines) == 30
    failed = sum(line["status"] != "ok" for line in lines)
    resumed = search(tmp_path / "parts", run={"resume": True}, **tables)
    # The best of each objective and two other points are checked, and one of the last front.
    assert len(called) == 5 + 20 + failed - resumed["reused"]
    assert resumed["evaluations"] == 50 > whole["evaluations"]


def test_a_late_success_replaces_the_failure_and_no_success(tmp_path):
    recovered.clear()
    with pytest.raises(KeyboardInterrupt):  # the fifth fails, so that later points differ
        search(tmp_path, "recovering_bowl")
    recovered.append("well")
    before = without_seconds(tmp_path)
    assert len(before) == 35
    resumed = search(tmp_path, "recovering_bowl", run={"resume": True})
    after = without_seconds(tmp_path)
    assert after[:34] == before[:4] + before[5:]
    assert search(tmp_path / "well", "recovering_bowl")["best_row"] == resumed["best_row"]
    assert all(line in after for line in without_seconds(tmp_path / "well"))


def test_files_of_the_user_are_left_alone(tmp_path):
    for name in ("evaluations_2023.csv", "evaluations-old.csv"):
        (tmp_path / name).write_text("mine\n1\n")
    search(tmp_path, generations=1)
    search(tmp_path, run={"overwrite": True}, generations=1)
    assert (tmp_path / "evaluations_2023.csv").read_text() == "mine\n1\n"
    assert (tmp_path / "evaluations-old.csv").read_text() == "mine\n1\n"
    (tmp_path / "other").mkdir()
    (tmp_path / "other/evaluations.csv").write_text("mine\n1\n")
    with pytest.raises(ConfigError, match="already holds the results"):
        search(tmp_path / "other", generations=1)


def test_the_table_is_written_before_each_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(recording, "_PAUSE", 1e9)  # only a checkpoint writes them
    monkeypatch.setattr(recording, "_LONG", 1e9)
    monkeypatch.setattr(recording, "_OVERDUE", 3600)
    monkeypatch.chdir(tmp_path)
    search("run", "reading", generations=3, run={"checkpoint_every": 1})
    assert called == [0] * 10 + [10] * 10 + [20] * 10


def test_a_temporarily_full_disk_loses_no_evaluation(tmp_path, monkeypatch):
    search(tmp_path / "whole", generations=1)
    whole = os.write

    def full_once(file, content):
        if not content.startswith(b"1,"):
            return whole(file, content)
        monkeypatch.setattr(os, "write", whole)
        return whole(file, content[:7])

    monkeypatch.setattr(os, "write", full_once)
    monkeypatch.setattr(recording, "_PAUSE", 0)
    search(tmp_path / "full", generations=1)
    assert without_seconds(tmp_path / "full") == without_seconds(tmp_path / "whole")


def test_a_full_disk_ends_the_search_at_a_checkpoint(tmp_path, monkeypatch):
    def full(table, records, sync=False):
        if records:
            raise DataError("no space")

    monkeypatch.setattr(Table, "append", full)
    monkeypatch.setattr(recording, "_PAUSE", 0)
    with pytest.raises(DataError, match="no space"):
        search(tmp_path, run={"checkpoint_every": 2})
    assert len(called) == 20
