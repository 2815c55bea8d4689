"""Keys of earlier releases are translated for what a release has begun, and refused elsewhere."""

import json
from pathlib import Path

import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.optimise import load_tuning, optimise
from paropt_hpc.experiments.pinned_defaults import record_sweep
from paropt_hpc.experiments.runner import run_sweep
from paropt_hpc.experiments.sweep import load_sweep
from paropt_hpc.train import load_config, train
from paropt_hpc.train.config import stored_config

FILE, FOLDER = Path("a.toml"), Path("runs/a")
SPACE = "space.'train.lr' = {low = 1e-3, high = 0.3, log = true}\n"
REFUSED = {
    "strategy.wire = 'float16'": r"unknown key strategy\.wire; did you mean exchange\.dtype\?",
    "strategy.sparse_scheme = 'split'": r"did you mean exchange\.scheme\?",
    "strategy.bucket_mb = 4": r"did you mean exchange\.bucket_mb\?",
    "strategy.overlap = true": r"or set exchange\.overlap",
    "compress = {method = 'topk', clip_norm = 1.0}": r"did you mean exchange\.clip_norm\?",
    "train = {optimizer = 'adam', momentum = 0.5}": r"train\.momentum does nothing",
    "model.name = 'own:make'": r"set model\.factory = 'own:make'",
    "data.format = 'own:load'": r"set data\.factory = 'own:load'",
    "model.name = 'cnn'": r"model\.name should be 'softmax'",
    "model.norm = 'batch'": r"unknown key model\.norm",
}


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_script(folder):
    folder.mkdir(parents=True)
    (folder / "job.sbatch").write_text("#!/usr/bin/env bash\n")


@pytest.mark.parametrize("given", [[], ["run.resume=true"]], ids=["new", "empty-folder"])
@pytest.mark.parametrize("line", REFUSED)
def test_a_new_training_refuses_them_and_names_todays_key(line, given):
    FILE.write_text(line)
    with pytest.raises(ConfigError, match=REFUSED[line]):
        load_config(FILE, given)


def test_resuming_in_an_empty_folder_drops_no_assignment():
    FILE.write_text("")
    with pytest.raises(ConfigError, match=r"train\.momentum does nothing"):
        load_config(FILE, ["train.optimizer=adam", "train.momentum=0.5", "run.resume=true"])


def test_the_users_own_file_in_the_folder_is_no_stored_run():
    FOLDER.mkdir(parents=True)
    (file := FOLDER / "config.toml").write_text("strategy.wire = 'float16'")
    with pytest.raises(ConfigError, match=r"exchange\.dtype"):
        load_config(file, ["run.resume=true", f"run.dir={FOLDER}"])


def test_a_stored_run_takes_them_only_to_resume():
    FILE.write_text("train.epochs = 1\nexchange.dtype = 'float16'")
    train(load_config(FILE, [f"run.dir={FOLDER}"]), SerialCommunicator())
    FILE.write_text("train.epochs = 2\nstrategy.wire = 'float16'")
    config = load_config(FILE, [f"run.dir={FOLDER}", "run.resume=true"])
    assert (config.exchange.dtype, train(config, SerialCommunicator()).epochs) == ("float16", 2)
    with pytest.raises(ConfigError, match=r"exchange\.dtype"):
        load_config(FILE, [f"run.dir={FOLDER}", "run.overwrite=true"])


def test_a_job_that_has_waited_in_the_queue_takes_them():
    write_script(FOLDER)
    FILE.write_text("strategy.wire = 'float16'\ntrain = {optimizer = 'adam', momentum = 0.5}")
    assert load_config(FILE, ["run.resume=true"]).exchange.dtype == "float16"
    FILE.write_text(
        SPACE + "tune = {train = 'b.toml', objective = 'final_loss', schedule = 'asha'}"
    )
    config = load_tuning(FILE, ["tune.resume=true"])
    assert (config.objective.figure, config.algorithm.pruner) == ("final_loss", "asha")


@pytest.mark.parametrize("given", [[], ["tune.resume=true"]], ids=["new", "empty-folder"])
@pytest.mark.parametrize(("old", "new"), [("objective", "figure"), ("schedule", "pruner")])
def test_a_new_tuning_refuses_them(old, new, given):
    FILE.write_text(SPACE + f"tune = {{train = 'b.toml', {old} = 'asha'}}")
    with pytest.raises(ConfigError, match=rf"unknown key tune\.{old}; did you mean tune\.{new}\?"):
        load_tuning(FILE, given)


@pytest.mark.medium
def test_the_training_of_a_tuning_has_them_only_once_that_has_begun():
    def tune(trials):
        given = ["tune.resume=true", "tune.dir=tuned", f"tune.trials={trials}"]
        return optimise(load_tuning(FILE, given), SerialCommunicator())["evaluations"]

    FILE.write_text(SPACE + "tune = {train = 'b.toml', sampler = 'random'}")
    (base := Path("b.toml")).write_text(old := "train.epochs = 1\nstrategy.wire = 'float16'")
    with pytest.raises(ConfigError, match=r"exchange\.dtype"):
        tune(1)
    base.write_text(old.replace("strategy.wire", "exchange.dtype"))
    assert tune(1) == 1
    base.write_text(old)
    assert tune(2) == 2


@pytest.mark.medium
def test_a_sweep_has_them_only_once_it_has_begun():
    Path("b.toml").write_text("train.epochs = 1")
    FILE.write_text(
        "base = 'b.toml'\ntarget.value = 0.1\nrepeats = 2\naxes.'strategy.wire' = ['float16']"
    )
    with pytest.raises(ConfigError, match=r"exchange\.dtype"):
        load_sweep(FILE)
    record_sweep(FOLDER)
    states = []
    run_sweep(load_sweep(FILE), FILE, FOLDER, lambda _, state: states.append(state))
    assert states == ["done", "done"]
    assert stored_config(FOLDER / "wire-float16-seed-1").exchange.dtype == "float16"


@pytest.mark.medium
@pytest.mark.parametrize("epochs", [3, 5])
def test_a_finished_halving_keeps_its_best_trial(unpack_release, epochs):
    """Its top rung has 3 epochs, also if the training has more."""
    unpack_release("2dad7c3", "search")
    Path("training.toml").write_text(f"train.epochs = {epochs}\ntrain.batch = 256\n")
    lines = Path("runs/tune-halving/trials.jsonl").read_text().splitlines()
    best = min(one["value"] for one in map(json.loads, lines) if one["budget"] == 3)
    given = "tune.resume=true", "tune.dir=runs/tune-halving"
    config = load_tuning(Path("tune-halving.toml"), given)
    summary = optimise(config, SerialCommunicator())
    assert (summary["evaluations"], summary["best_f"]) == (len(lines), pytest.approx(best))
