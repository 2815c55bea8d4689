"""The settings and the values of a tuning, and the parts of its job array."""

import csv
from pathlib import Path

import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.optimise import _test_error, load_tuning, optimise
from paropt_hpc.train import load_config, train

FILES = {
    "rows.csv": "a,label\n" + "".join(f"{i % 7},{i % 7 // 4}\n" for i in range(40)),
    "t.toml": 'data = { train = "rows.csv", label = "label" }\ntrain.epochs = 1',
    "tune.toml": 'tune = { train = "t.toml", trials = 6, sampler = "random", dir = "run" }\n'
    'space."train.lr" = { low = 0.01, high = 0.1 }',
}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).write_text(text)


def element(part, parts, trials=6):
    """Run it, and return the numbers of all trials so far."""
    given = {"resume": "true", "part": part, "parts": parts, "trials": trials}
    config = load_tuning(Path("tune.toml"), [f"tune.{key}={one}" for key, one in given.items()])
    optimise(config, SerialCommunicator())
    tables = [table.read_text().splitlines() for table in Path("run").glob("evaluations*.csv")]
    return sorted(int(row["number"]) for table in tables for row in csv.DictReader(table))


def test_each_element_runs_its_own_part():
    assert element(2, 3) == [2, 5]
    assert element(0, "saved") == [0, 2, 3, 5]
    assert element(1, "saved") == [*range(6)]
    assert element(0, "saved", trials=8) == [*range(8)]  # a new array, since none has failed


def test_the_number_outlasts_the_search_that_combines_the_parts():
    element(2, 3)
    element(0, 1)
    assert element(1, "saved", trials=9) == [*range(6), 7]


def test_without_a_first_submission_only_element_0_runs():
    with pytest.raises(ConfigError, match="has no search with a part 1; submit the whole job"):
        element(1, "saved")
    assert element(0, "saved") == [*range(6)]


def test_each_setting_of_a_tuning_reaches_the_search():
    given = {"figure": "final_loss", "ranks_per_trial": 2, "pruner": "asha", "factor": 4}
    given |= {"first": 5, "max_failures": 7, "seed": 8, "parts": 9, "part": 3}
    config = load_tuning(Path("tune.toml"), [f"tune.{key}={one}" for key, one in given.items()])
    objective, method, run = config.objective, config.algorithm, config.run
    assert (objective.train, objective.figure, objective.ranks) == ("t.toml", "final_loss", 2)
    assert (method.name, method.pruner, method.factor, method.first) == ("random", "asha", 4, 5)
    assert (run.dir, run.max_failures, run.seed, run.parts, run.part) == ("run", 7, 8, 9, 3)
    assert config.budget.evaluations == 6


@pytest.mark.parametrize(("sampler", "trials"), [("tpe", 20), ("grid", None)])
def test_only_a_grid_has_no_default_number_of_trials(sampler, trials):
    Path("tune.toml").write_text(FILES["tune.toml"].replace("trials = 6, ", ""))
    assert load_tuning(Path("tune.toml"), [f"tune.sampler={sampler}"]).budget.evaluations == trials


def test_the_value_of_a_trial_is_that_of_a_training_with_its_settings():
    config = load_tuning(Path("tune.toml"), ["tune.figure=final_loss", "tune.trials=3"])
    found = optimise(config, SerialCommunicator())
    alone = load_config(Path("t.toml"), [f"train.lr={found['best']['train.lr']}"])
    assert found["best_f"] == pytest.approx(train(alone, SerialCommunicator()).final_loss)


def test_the_test_error_is_the_share_of_wrong_labels_or_the_rmse():
    assert _test_error({"test_accuracy": 0.75, "test_rmse": None}) == 0.25
    assert _test_error({"test_accuracy": None, "test_rmse": 3.5}) == 3.5
