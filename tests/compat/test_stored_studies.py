"""Sweeps and tunings go on with the keys and defaults of the release that began them."""

import ast
import json
import shutil
from inspect import getsource
from pathlib import Path

import numpy as np
import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, VersionError
from paropt_hpc.experiments import pinned_defaults
from paropt_hpc.experiments.optimise import load_tuning, optimise
from paropt_hpc.experiments.pinned_defaults import record_sweep
from paropt_hpc.experiments.runner import check_settings, run_sweep
from paropt_hpc.experiments.sweep import config_of, load_sweep
from paropt_hpc.train import defaults, load_config, train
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
    run_sweep(sweep, SWEEP, FOLDER, lambda run, state: states.append(state))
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
        ("gossip", "mixing_momentum", 0, 0.7),
        ("parameter-server", "staleness_policy", "drop", "speculate"),
    ],
)
def test_new_runs_follow_the_oldest_and_begun_ones_keep_their_settings(name, key, old, new):
    BASE.write_text(GIVEN + f"strategy.name = '{name}'\ntrain.epochs = 2")
    first_run(f"strategy.{key}={old}")
    as_of_0_6(FIRST)
    first_run(f"run.dir={FOLDER}/ranks-1-seed-1", "run.seed=1")
    SWEEP.write_text(SWEEP.read_text().replace("repeats = 2", "repeats = 3"))
    run_sweep(sweep := load_sweep(SWEEP), SWEEP, FOLDER, lambda *_: None)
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
    assert pinned_defaults.of_sweep(FOLDER) != pinned_defaults.FIXED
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


def test_every_default_that_is_chosen_has_a_generation():
    calls = [one for one in ast.walk(ast.parse(getsource(defaults))) if isinstance(one, ast.Call)]
    choices = [one for one in calls if getattr(one.func, "attr", "") == "_choose"]
    assert {
        ast.literal_eval(one.args[0]) for one in choices
    } == pinned_defaults._CHOSEN_SINCE.keys()
    tables = pinned_defaults._CHOSEN_SINCE, *pinned_defaults._CHOSEN_LATER.values()
    assert max(max(one.values()) for one in tables) == pinned_defaults.CURRENT


@pytest.mark.parametrize(
    ("given", "generation", "policy"),
    [
        ("train.lr=0.1", 5, "drop"),
        ("strategy.staleness_bound=2", 5, "drop"),
        ("train.epochs=1", 5, "speculate"),
        ("train.lr=0.1", 6, "speculate"),
    ],
)
def test_further_runs_of_a_study_keep_the_policy_of_its_server(given, generation, policy):
    BASE.write_text(GIVEN + "strategy.name = 'parameter-server'")
    config = pinned_defaults.load_in_generation(BASE, [given, "run.dir=further"], generation)
    train(config, SerialCommunicator())
    assert stored_config(Path("further")).strategy.staleness_policy == policy


TOP_K = "compress.method = 'scaled-topk'\n"
MANIFEST = "checkpoints/step-00000001/manifest.json"
TRACES = {
    "fixed": {"config.toml": TOP_K},
    "adaptive": {"defaults.json": '{"compress.adaptive": true}'},
    "0.11.0": {MANIFEST: '{"versions": {"paropt-hpc": "0.11.0"}}'},
    "0.12.0": {MANIFEST: '{"versions": {"paropt-hpc": "0.12.0"}}'},
    "unknown": {},
}


@pytest.mark.parametrize(
    ("runs", "adapts"),
    [
        ([], False),
        (["fixed", "adaptive"], False),
        (["0.11.0", "0.12.0"], False),
        (["unknown", "adaptive"], True),
        (["0.12.0"], True),
    ],
)
def test_the_runs_tell_which_top_k_a_recorded_third_generation_has(runs, adapts):
    def add_run(name):
        for file, text in ({"config.toml": "", "defaults.json": "{}"} | TRACES[name]).items():
            (path := FOLDER / f"{name}-seed-0" / file).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def next_run_adapts():
        config = config_of(sweep := load_sweep(SWEEP), SWEEP, sweep.runs()[0], FOLDER)
        return defaults.Defaults(config).fit_exchange(10**6, 2, 100).compress.adaptive

    BASE.write_text(GIVEN + TOP_K)
    FOLDER.mkdir(parents=True)
    (FOLDER / "generation.json").write_text('{"version": 1, "generation of defaults": 3}')
    for name in runs:
        add_run(name)
    assert next_run_adapts() == adapts
    record_sweep(FOLDER)
    for run in FOLDER.glob("*seed-*"):
        shutil.rmtree(run)
    add_run("unknown" if adapts else "0.12.0")
    assert next_run_adapts() == adapts


@pytest.mark.medium
@pytest.mark.parametrize("generation", [3, 4])
def test_a_tuning_keeps_its_top_k(generation):
    path, facts = Path("tune.toml"), Path("tuned/objective.json")
    BASE.write_text(GIVEN + TOP_K + "train.epochs = 1")
    path.write_text(
        "tune = {train = 'base.toml', dir = 'tuned'}\nspace.'train.lr' = {low = 0.1, high = 0.2}"
    )
    optimise(load_tuning(path, ["tune.trials=1"]), SerialCommunicator())
    stored = json.loads(facts.read_text()) | {pinned_defaults.RECORD: 3}
    if generation == 3:
        del stored["compress.adaptive"]
    facts.write_text(json.dumps(stored))
    optimise(load_tuning(path, ["tune.trials=2", "tune.resume=true"]), SerialCommunicator())
    assert pinned_defaults.of_tuning(json.loads(facts.read_text()), facts) == generation


@pytest.mark.medium
@pytest.mark.parametrize(
    ("generation", "method", "warnings"),
    [(3, "scaled-topk", 1), (4, "scaled-topk", 0), (3, "topk", 0)],
)
def test_a_tuning_that_cannot_tell_its_top_k_names_it(generation, method, warnings, caplog):
    path, facts = Path("tune.toml"), Path("tuned/objective.json")
    BASE.write_text(GIVEN + "train.epochs = 1")
    path.write_text(
        "tune = {train = 'base.toml', dir = 'tuned', sampler = 'grid'}\n"
        f"space.'compress.method' = {{kind = 'categorical', choices = ['none', '{method}']}}"
    )
    optimise(load_tuning(path, ["tune.trials=1"]), SerialCommunicator())
    facts.write_text(
        json.dumps(json.loads(facts.read_text()) | {pinned_defaults.RECORD: generation})
    )
    optimise(load_tuning(path, ["tune.trials=2", "tune.resume=true"]), SerialCommunicator())
    assert caplog.text.count("compress.adaptive = false") == warnings
