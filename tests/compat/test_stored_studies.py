"""Sweeps and tunings go on with the keys and defaults of the release that began them."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, VersionError
from paropt_hpc.experiments import check_settings, load_sweep, load_tuning, optimise, run_cells
from paropt_hpc.experiments._generations import record_sweep
from paropt_hpc.experiments.sweep import config_of, has_fixed_defaults
from paropt_hpc.train import load_config, train
from paropt_hpc.train.config import stored_config

BASE, SWEEP, FOLDER = Path("base.toml"), Path("sweep.toml"), Path("runs/sweep")
FIRST = FOLDER / "ranks-1-seed-0"
GIVEN = 'data = {format = "npz", train = "a.npz"}\nmodel.name = "softmax"\n'
IDLE = GIVEN + "model.hidden = [4]\n"


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savez("a.npz", x=np.arange(80.0).reshape(40, 2) * [1, 100], y=np.arange(40) // 20)
    BASE.write_text(GIVEN.replace("}", ', scale = "max"}') + "train.epochs = 10")
    SWEEP.write_text('base = "base.toml"\ntarget.value = 0.9\nrepeats = 2\naxes.ranks = [1]')


def first_run(*assignments):
    train(load_config(BASE, [f"run.dir={FIRST}", *assignments]), SerialCommunicator())


@pytest.mark.medium
def test_the_remaining_runs_of_a_sweep_are_like_the_first():
    first_run()
    (FIRST / "defaults.json").unlink()
    BASE.write_text(IDLE)
    sweep, states = load_sweep(SWEEP), []
    run_cells(sweep, SWEEP, FOLDER, lambda run, state: states.append(state))
    check_settings(sweep, SWEEP, FOLDER)
    assert states == ["done", "done"]
    second = stored_config(FOLDER / "ranks-1-seed-1")
    assert (second.data.scale, second.train) == ("max", stored_config(FIRST).train)


def as_of_0_6(folder):
    for path in folder.glob("checkpoints/*/manifest.json"):
        manifest = json.loads(path.read_text())
        path.write_text(json.dumps(manifest | {"versions": {"paropt-hpc": "0.6.0"}}))


@pytest.mark.medium
@pytest.mark.parametrize(("is_old", "momentum"), [(True, 0), (False, 0.9)])
def test_a_sweep_keeps_its_generation_without_its_oldest_run(is_old, momentum):
    first_run()
    if is_old:
        as_of_0_6(FIRST)
    record_sweep(FOLDER)
    shutil.rmtree(FIRST)
    BASE.write_text(GIVEN + "strategy.name = 'gossip'")
    sweep = load_sweep(SWEEP)
    train(config_of(sweep, SWEEP, sweep.runs()[0], FOLDER), SerialCommunicator())
    assert stored_config(FIRST).strategy.mixing_momentum == momentum


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "key", "old", "new"),
    [
        ("gossip", "mixing_momentum", 0, 0.9),
        ("parameter-server", "staleness_policy", "drop", "speculate"),
    ],
)
def test_new_runs_follow_the_oldest_and_begun_ones_keep_their_settings(name, key, old, new):
    BASE.write_text(GIVEN + f"strategy.name = '{name}'\ntrain.epochs = 2")
    first_run(f"strategy.{key}={old}")
    as_of_0_6(FIRST)
    first_run(f"run.dir={FOLDER}/ranks-1-seed-1", "run.seed=1")
    SWEEP.write_text(SWEEP.read_text().replace("repeats = 2", "repeats = 3"))
    run_cells(sweep := load_sweep(SWEEP), SWEEP, FOLDER, lambda *_: None)
    check_settings(sweep, SWEEP, FOLDER)
    found = [stored_config(FOLDER / run.name).strategy.get(key) for run in sweep.runs()]
    assert found == [old, new, old]


@pytest.mark.parametrize(
    ("text", "error"), [("", ConfigError), ('{"generation of defaults": 99}', VersionError)]
)
def test_a_generation_that_is_not_known_is_named(text, error):
    FOLDER.mkdir(parents=True)
    (FOLDER / "generation.json").write_text(text)
    with pytest.raises(error, match=r"generation\.json"):
        load_sweep(SWEEP)


def test_a_new_sweep_refuses_a_key_without_effect():
    first_run()
    assert not has_fixed_defaults(FOLDER)
    BASE.write_text(IDLE)
    with pytest.raises(ConfigError, match=r"model\.hidden does nothing"):
        load_sweep(SWEEP)


def test_defaults_of_a_later_release_are_refused():
    first_run()
    (FIRST / "defaults.json").write_text('{"version": 2}')
    with pytest.raises(VersionError, match=r"defaults\.json"):
        first_run("run.resume=true")


def test_a_tuning_keeps_a_key_without_effect():
    def tune(*assignments):
        return optimise(load_tuning(path, assignments), SerialCommunicator())

    path, facts = Path("tune.toml"), Path("tuned/objective.json")
    path.write_text(
        'tune = {train = "base.toml", dir = "tuned"}\nspace."train.lr" = {low = 0.01, high = 0.1}'
    )
    tune("tune.trials=1")
    stored = json.loads(facts.read_text()) | {"model.hidden": [4]}
    del stored["defaults follow the data"]
    facts.write_text(json.dumps(stored))
    BASE.write_text(IDLE)
    assert tune("tune.trials=2", "tune.resume=true")["evaluations"] == 2
