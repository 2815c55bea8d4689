"""Runs whose encoding or columns 0.16.0 has guessed resume unedited; new ones do not guess."""

import csv
import shutil
from pathlib import Path

import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.experiments.optimise import load_tuning, optimise
from paropt_hpc.experiments.runner import run_sweep
from paropt_hpc.experiments.sweep import load_sweep
from paropt_hpc.metaheuristics.settings.config import load_search
from paropt_hpc.runs import read_summary
from paropt_hpc.train import load_config, load_model, train

pytestmark = pytest.mark.medium


@pytest.fixture(autouse=True)
def stored(unpack_release):
    unpack_release("c2667dd", "guesses")


def trained(name, *assignments):
    config = load_config(Path(f"{name}.toml"), [f"run.dir=runs/{name}", *assignments])
    return train(config, SerialCommunicator())


def searched(name, *assignments):
    config = load_search(Path(f"{name}.toml"), [f"run.dir=runs/{name}", *assignments])
    return optimise(config, SerialCommunicator())


def rows(name, encoding="utf-8", separator=","):
    with Path("runs", name, "evaluations.csv").open(newline="", encoding=encoding) as file:
        return [*csv.DictReader(file, delimiter=separator)]


@pytest.mark.parametrize(
    ("name", "refusal"),
    [("towns", "save the file as UTF-8"), ("fish", "data.encoding"), ("beam", "data.day_first")],
)
def test_a_training_keeps_its_classes_and_columns(name, refusal):
    before, steps = load_model(f"runs/{name}"), read_summary(Path("runs", name))["steps"]
    for epochs in (1, 2, 3):
        assert trained(name, "run.resume=true", f"train.epochs={epochs}").steps == epochs * steps
        after = load_model(f"runs/{name}")
        assert (after.schema, str(after.labels)) == (before.schema, str(before.labels))
    with pytest.raises((ConfigError, DataError), match=refusal):
        trained(name, "run.overwrite=true")


def test_the_user_may_name_what_was_guessed():
    summary = trained("towns", "run.resume=true", "train.epochs=2", "data.encoding=cp1252")
    assert (summary.epochs, load_model("runs/towns").labels.tolist()) == (2, ["Düren", "Köln"])


def test_a_model_needs_no_column_that_was_dropped():
    model = load_model("runs/beam")
    assert model.predict({"width": [0.5]}) == model.predict({"width": [0.5], "load": [30]})
    trained("beam", "run.overwrite=true", "data.day_first=true")
    trained("beam", "run.resume=true", "data.day_first=true", "train.epochs=2")
    assert load_model("runs/beam").features == 3


def add_a_windows_comment(*files):
    for file in map(Path, files):
        file.write_bytes("# Größe\n".encode("cp1252") + file.read_bytes())


def test_a_tuning_goes_on_with_the_same_columns():
    add_a_windows_comment("tuning.toml", "beam.toml")
    for trials in (3, 4):
        given = ["tune.dir=runs/tuning", "tune.resume=true", f"tune.trials={trials}"]
        optimise(load_tuning(Path("tuning.toml"), given), SerialCommunicator())
        assert [row["status"] for row in rows("tuning")] == ["ok"] * trials


def test_a_sweep_is_completed_with_the_same_classes():
    add_a_windows_comment("sweep.toml", "fish.toml")
    shutil.rmtree(run := Path("runs/sweep/ranks-1-seed-1"))
    run_sweep(load_sweep(path := Path("sweep.toml")), path, run.parent, lambda *_: None)
    assert len(load_model(run).labels) == 2


def test_a_calibration_keeps_its_abscissae():
    for _ in range(2):
        assert searched("fit", "run.resume=true")["best"]["a"] == pytest.approx(2, rel=1e-3)
    with pytest.raises(DataError, match=r"measured\.h\.encoding"):
        searched("fit", "run.overwrite=true")
    new = searched("fit", "run.overwrite=true", "measured.h.encoding=cp1252")
    assert new["best"]["a"] == pytest.approx(31 / 18.5, rel=1e-3)


def test_a_search_keeps_its_earlier_results_also_after_excel_has_saved_its_table():
    table, before = Path("runs/warm/evaluations.csv"), rows("warm")
    saved = table.read_text("utf-8").replace(",", ";").replace(".", ",")
    table.write_text(saved, "cp1252", newline="\r\n")
    for budget in (6, 8):
        summary = searched("warm", "run.resume=true", f"budget.evaluations={budget}")
        assert (summary["earlier"], summary["best_f"]) == (1, 0.25)
    after = rows("warm", "cp1252", ";")
    assert len(after) == len(before) + 4
    assert {row["part"] for row in after} == {"Düse", "Rohr"}
