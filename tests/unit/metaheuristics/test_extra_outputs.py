"""An objective returns a dict: its further entries reach the table and the result."""

import csv
import json
import math
import threading
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from scipy.optimize import NonlinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import DataError, EvaluationError
from paropt_hpc.metaheuristics import Columns, Real, Record, Space, known_extra_outputs
from paropt_hpc.metaheuristics.history import table
from paropt_hpc.metaheuristics.history.table import Table

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())
BOX = [(-2, 2)] * 2
COLUMNS = Columns(Space({"x": Real(0, 9)}))
TEXTS = ["", " ", "12", "1d3", "1,5", "nan", "True", "=1+1", "'", "2024-01-02", "ok", "Größe"]


def plain(x):
    return (x[0] - 0.3) ** 2 + x[1] ** 2


def entries(x):
    return {"mass": float(x[0] + 2 * x[1]), "side": "left" if x[0] < 0 else "right"}


def described(x):
    return {"value": plain(x), **entries(x)}


def all_described(x):
    return {"value": plain(x), "mass": x[0] + 2 * x[1], "side": np.where(x[0] < 0, "left", "right")}


def two_described(x):
    return {"value": [plain(x), plain(x - 1)], **entries(x)}


def rows_in(folder):
    with (folder / "evaluations.csv").open(newline="", encoding="utf-8") as file:
        return [*csv.DictReader(file)]


def record(number, **extras):
    return Record(number, np.array([1.0]), [2.0], extras=extras or None)


def stored(path):
    return {one.number: one.extras for one in Table(COLUMNS, path).open()}


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"maximize": True, "method": "de", "options": {"population": 10}},
        {"constraints": NonlinearConstraint(lambda x: x[0], 0.5, 9)},
        {"polish": True},
        {"vectorized": True},
        {"vectorized": True, "constraints": NonlinearConstraint(lambda x: x[:1], 0.5, 9)},
        {"workers": map},
        {"method": "random"},
        pytest.param({"workers": 2}, marks=pytest.mark.medium),
        pytest.param({"workers": 2, "method": "random", "parallel": 2}, marks=pytest.mark.medium),
    ],
    ids=lambda options: " ".join(options),
)
def test_entries_become_columns_and_leave_the_search_as_it_is(options, tmp_path):
    f = all_described if "vectorized" in options else described
    result = minimize(f, BOX, evaluations=80, folder=tmp_path, **options)
    assert result.extras == entries(result.x)
    assert result.x.tolist() == minimize(plain, BOX, evaluations=80, **options).x.tolist()
    rows = rows_in(tmp_path)
    assert [*rows[0]][-5:] == ["mass", "side", "status", "cause", "seconds"]
    for row in rows:
        expected = entries([float(row["x0"]), float(row["x1"])])
        found = row["mass"], row["side"]
        assert found == ((*map(str, expected.values()),) if row["status"] == "ok" else ("", ""))


@pytest.mark.parametrize("method", ["auto", "random"])
def test_a_resumed_or_later_search_has_the_extras_of_an_old_best_point(method, tmp_path):
    options = {"x0": [0.3, 0], "method": method, "folder": tmp_path / "a", "resume": True}
    for evaluations in 30, 60, 60:
        assert minimize(described, BOX, evaluations=evaluations, **options).extras["mass"] == 0.3
    later = minimize(described, BOX, evaluations=20, method=method, earlier=tmp_path / "a")
    assert later.extras == {"mass": 0.3, "side": "right"}


def test_a_checkpoint_has_the_extras_that_the_table_lacks(tmp_path):
    first = minimize(described, BOX, evaluations=90, folder=tmp_path)
    (tmp_path / "evaluations.csv").unlink()
    assert (
        minimize(described, BOX, evaluations=90, folder=tmp_path, resume=True).extras
        == first.extras
        != {}
    )


def test_an_interrupted_generation_takes_its_extras_from_the_table(tmp_path):
    def interrupted(x):
        if next(calls) == 3:
            raise KeyboardInterrupt
        return described(x)

    calls = iter(range(99))
    options = {"x0": [0.3, 0], "evaluations": 30, "folder": tmp_path, "resume": True}
    with pytest.raises(KeyboardInterrupt):
        minimize(interrupted, BOX, **options)
    assert minimize(interrupted, BOX, **options).extras["mass"] == 0.3


@pytest.mark.parametrize("method", ["auto", "random"])
def test_each_point_of_a_front_has_its_extras(method, monkeypatch):
    monkeypatch.setattr(known_extra_outputs, "_MIN_KEPT", 10)
    result = minimize(two_described, BOX, evaluations=400, method=method)
    assert len(result.x) > 5
    assert result.extras == [*map(entries, result.x)]


def test_forgetting_spares_the_best_point(monkeypatch):
    monkeypatch.setattr(known_extra_outputs, "_MIN_KEPT", 10)
    assert minimize(described, BOX, x0=[0.3, 0], evaluations=200).extras["mass"] == 0.3


def test_numbers_of_a_noisy_objective_are_means_like_its_value():
    def noisy(x):
        value = plain(x) + rng.normal()
        return {"value": value, "twice": 2 * value, "cells": 7, "solver": "cg"}

    rng = np.random.default_rng(0)
    result = minimize(noisy, BOX, evaluations=100, noisy=True)
    assert result.extras == {"twice": pytest.approx(2 * result.fun), "cells": 7, "solver": "cg"}


def test_a_failure_keeps_its_entries(tmp_path):
    def diverging(x):
        return {"value": math.nan, "why": "diverged"} if x[0] < 0 else plain(x)

    assert minimize(diverging, BOX, evaluations=30, folder=tmp_path).extras == {}
    assert {(row["status"], row["why"]) for row in rows_in(tmp_path)} == {
        ("ok", ""),
        ("NaN", "diverged"),
    }


@pytest.mark.parametrize("vectorized", [False, True])
@pytest.mark.parametrize("constraints", [(), NonlinearConstraint(lambda x: x[:1], -9, 9)])
def test_a_dict_without_a_value_is_named(vectorized, constraints):
    options = {"vectorized": vectorized, "constraints": constraints}
    with pytest.raises(EvaluationError, match=r"without the key 'value'; it has \['loss'\]"):
        minimize(lambda x: {"loss": plain(x)}, BOX, evaluations=20, **options)


def test_other_types_become_numbers_or_text():
    given = {"a": np.float32(0.5), "b": np.array([3]), "c": np.True_, "d": None, 5: Path("out")}
    result = minimize(
        lambda x: {"value": plain(x), "e": np.array([*"ab"]), **given}, BOX, evaluations=9
    )
    assert repr(result.extras) == repr({"e": "['a', 'b']", "a": 0.5, "b": 3, "c": True, "5": "out"})


def test_text_stays_text_and_numbers_stay_numbers(tmp_path):
    extras = [*TEXTS, 'a,"b"\r\nc', 12, 12.0, 1e-300, 2**70, True, -math.inf, math.nan]
    path = tmp_path / "evaluations.csv"
    Table(COLUMNS, path).append([record(i, a=one) for i, one in enumerate(extras)])
    assert repr([one["a"] for one in stored(path).values()]) == repr(extras)
    assert {"'12", "'=1+1", "'2024-01-02", "Größe"} < {row["a"] for row in rows_in(tmp_path)}


def test_a_space_after_each_separator_changes_no_extra(tmp_path):
    Table(COLUMNS, path := tmp_path / "evaluations.csv").append([record(1, a="007", b=1, c=" 'x")])
    path.write_text(path.read_text().replace(",", ", "))
    assert repr(stored(path)) == repr({1: {"a": "007", "b": 1, "c": " 'x"}})


def test_a_key_that_clashes_gets_another_column(tmp_path):
    extras = dict.fromkeys(["x", "extra.x", "Status", "violation", "m", "M", "", "=a\nb"], 5)
    path = tmp_path / "evaluations.csv"
    Table(COLUMNS, path).append([record(1, **extras)])
    assert [*rows_in(tmp_path)[0]][3:-3] == [
        "x", "value", "extra.x", "extra.extra.x", "extra.Status", "extra.violation", "m", "extra.M",
        "extra.", "'=a b",
    ]  # fmt: skip
    assert stored(path) == {1: extras}


def test_a_late_key_leaves_the_edits_of_a_user_as_they_are(tmp_path):
    path = tmp_path / "evaluations.csv"
    Table(COLUMNS, path).append([record(1, Größe=1.5)])
    path.write_bytes(
        "my run\r\nnumber;island;x;value;note;Größe;status\r\n1;0;1;2,5;süß;1,5;ok\r\n".encode(
            "cp1252"
        )
    )
    Table(COLUMNS, path).append([record(2, Größe=0.25, note="ours")])
    assert path.read_bytes().decode("cp1252").split("\r\n") == [
        "my run", "number;island;x;value;note;Größe;extra.note;status", "1;0;1;2,5;süß;1,5;;ok",
        "2;0;1,0;2,0;;0,25;ours;ok", "",
    ]  # fmt: skip
    assert stored(path) == {1: {"Größe": 1.5}, 2: {"Größe": 0.25, "note": "ours"}}


def test_a_row_that_a_crash_has_cut_in_its_extras_is_dropped(tmp_path):
    path = tmp_path / "evaluations.csv"
    Table(COLUMNS, path).append([record(1, a="ok", b=1), record(2, a="ok", b="two\nlines")])
    whole = path.read_bytes()
    for end in range(whole.index(b"\n2,") + 2, whole.rindex(b",ok,") + 2):
        path.write_bytes(whole[:end])
        assert stored(path) == {1: {"a": "ok", "b": 1}}


def test_writers_that_share_a_file_lose_no_row_to_a_new_column(tmp_path):
    def write(first):
        own = Table(COLUMNS, path, is_shared=True)
        for number in range(first, 40, 4):
            own.append([record(number, **{f"k{number // 3}": number})])

    path = tmp_path / "evaluations.csv"
    threads = [threading.Thread(target=write, args=(first,)) for first in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert stored(path) == {number: {f"k{number // 3}": number} for number in range(40)}
    assert len(rows_in(tmp_path)) == 40


def test_the_files_of_machines_are_merged_with_their_columns(tmp_path):
    own = Table(COLUMNS, tmp_path / "evaluations.csv")
    own.append([record(1, a=1)])
    Table(COLUMNS, tmp_path / "evaluations-8.csv").append([record(2, b="x", a=2)])
    own.merge()
    assert {path.name for path in tmp_path.iterdir()} == {
        "evaluations.csv",
        "evaluations.columns.json",
    }
    assert stored(own.path) == {1: {"a": 1}, 2: {"a": 2, "b": "x"}}


def test_ever_new_keys_end_at_a_limit(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(table, "_MAX_EXTRAS", 2)
    own = Table(COLUMNS, tmp_path / "evaluations.csv")
    for number in range(4):
        own.append([record(number, **{f"k{number}": 1})])
    assert stored(own.path) == {0: {"k0": 1}, 1: {"k1": 1}, 2: None, 3: None}
    assert ["leaves out 'k2'" in text for text in caplog.messages] == [True]


@pytest.mark.parametrize("damage", [b"", b"[]", b"\xff", b'{"columns": {"a": 1}}'])
def test_a_damaged_list_of_columns_is_named(damage, tmp_path):
    Table(COLUMNS, path := tmp_path / "evaluations.csv").append([record(1, a=1)])
    (tmp_path / "evaluations.columns.json").write_bytes(damage)
    with pytest.raises(DataError, match=r"evaluations\.columns\.json is damaged"):
        stored(path)


@pytest.mark.parametrize("listed", [None, ".evaluations.csv.json"])
def test_the_columns_stay_without_their_list_or_with_a_hidden_one(tmp_path, listed):
    extras = {"mass": 1, "status": "a", "=x": 2}
    Table(COLUMNS, path := tmp_path / "evaluations.csv").append([record(1, **extras)])
    header, visible = path.read_text().partition("\n")[0], tmp_path / "evaluations.columns.json"
    visible.rename(tmp_path / listed) if listed else visible.unlink()
    (own := Table(COLUMNS, path)).open()
    own.append([record(2, **extras)])
    assert (stored(path), path.read_text().partition("\n")[0]) == ({1: extras, 2: extras}, header)


@pytest.mark.parametrize(("sign", "best"), [(1.0, "low"), (-1.0, "high")])
@pytest.mark.parametrize("order", [1, -1])
def test_a_repeated_point_has_the_extras_of_its_better_evaluation(sign, best, order):
    x, pairs = np.ones((1, 1)), [(2.0, {"was": "low"}), (3.0, {"was": "high"})][::order]
    new, resumed = (known_extra_outputs.KnownExtras(COLUMNS.space, sign) for _ in range(2))
    for value, extras in pairs:
        new.add(x, SimpleNamespace(f=np.array([value]), violation=None, extras={0: extras}))
        resumed.add_records([Record(0, x[0], [value], extras=extras)], 1)
    for known in new, resumed:
        (text,) = known.saved(lambda: x, SerialCommunicator())
        assert json.loads(text)[0][2] == {"was": best}


def test_a_masked_entry_is_no_zero():
    result = minimize(lambda x: {"value": plain(x), "mean": np.ma.masked}, BOX, evaluations=20)
    assert math.isnan(result.extras["mean"])


def test_an_entry_that_reads_ok_is_no_value(tmp_path):
    with pytest.raises(EvaluationError):
        minimize(lambda _: {"value": math.nan, "mesh": "ok"}, BOX, evaluations=20, folder=tmp_path)
    assert b",ok," in (tmp_path / "evaluations.csv").read_bytes()
    assert not table.has_values(tmp_path)


@pytest.mark.parametrize("options", [{}, {"method": "random"}, {"noisy": True}])
def test_an_array_stays_an_array(options, tmp_path):
    def f(x):
        return {"value": plain(x), "flow": np.outer(x, np.arange(700) / 7), "text": "[1,2]"}

    for resume in False, True:
        result = minimize(f, BOX, evaluations=20, folder=tmp_path, resume=resume, **options)
        assert result.extras["flow"] == pytest.approx(f(result.x)["flow"], rel=1e-15)
        assert result.extras["text"] == "[1,2]"
    row = rows_in(tmp_path)[0]
    assert json.loads(row["flow"]) == f([float(row["x0"]), float(row["x1"])])["flow"].tolist()


def test_what_no_cell_can_hold_is_named_once(caplog):
    def f(x):
        return {"value": plain(x), "field": np.zeros(10**6), "log": "a" * 40_000}

    extras = minimize(f, BOX, evaluations=20).extras
    assert extras["field"].startswith("not kept: an array of shape (1000000,)")
    assert caplog.text.count("'field' is not kept") == caplog.text.count("'log' is cut") == 1
