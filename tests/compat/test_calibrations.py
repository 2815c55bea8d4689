"""Calibrations that a release has written open and go on; see make_calibration_fixtures.py."""

import csv
import json
from pathlib import Path

import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import load_search

pytestmark = pytest.mark.parametrize("name", ["curve", "uncertainties", "refined"])


@pytest.fixture(autouse=True, params=["b1666b2", "c2667dd", "1de9680"])
def _stored(request, unpack_release):
    unpack_release(request.param, "calibration")


def resume(settings, folder):
    config = load_search(Path(settings), [f"run.dir={folder}", "run.resume=true"])
    return minimise(config, SerialCommunicator())


def evaluations(folder):
    with Path(folder, "evaluations.csv").open(newline="") as file:
        return {row["number"]: row for row in csv.DictReader(file)}


def assert_same_fit(now, then):
    assert now["best"] == pytest.approx(then["best"], rel=1e-3)
    assert now["best_f"] == pytest.approx(then["best_f"], rel=1e-4)
    assert now["fit"]["standard_errors"] == pytest.approx(then["fit"]["standard_errors"], rel=0.02)


def finished(name):
    return json.loads(Path("finished", name, "summary.json").read_text())


@pytest.mark.medium
def test_an_interrupted_calibration_keeps_its_simulations_and_ends_as_it_would_have(name):
    folder = f"stopped/{name}"
    before = evaluations(folder)
    assert_same_fit(resume(f"{name}.toml", folder), finished(name))
    after = evaluations(folder)
    assert {number: after[number] for number in before} == before
    paid = {(row["a"], row["k"]) for row in before.values() if row["stage"] == "fit"}
    new = {(row["a"], row["k"]) for number, row in after.items() if number not in before}
    assert paid
    assert new
    assert not paid & new


@pytest.mark.medium
@pytest.mark.parametrize("settings", ["{}.toml", "finished/{}/config.toml"])
def test_a_finished_calibration_keeps_its_result(name, settings):
    folder = f"finished/{name}"
    then, before = finished(name), evaluations(folder)
    assert_same_fit(resume(settings.format(name), folder), then)
    assert evaluations(folder) == before


def test_changed_measurements_are_still_refused(name):
    with Path("curve.csv").open("a") as file:
        file.write("0.1,2.8\n")
    with pytest.raises(ConfigError, match=r"cannot resume: measured\.y"):
        resume(f"{name}.toml", f"stopped/{name}")
