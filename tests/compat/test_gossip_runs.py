"""A run of gossip is not taken for one with other settings, whichever release has begun it."""

import json
import sys
from pathlib import Path

import numpy as np
import pytest

from paropt_hpc.cli import main
from paropt_hpc.comm import SerialCommunicator, topology
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.optimise import optimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.train import SGD, PushSum, load_config, train


@pytest.fixture(autouse=True)
def settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("new.toml").write_text("train.epochs = 1\nstrategy.name = 'gossip'\n")
    return Path("new.toml")


def resume(name, overlap):
    given = [f"run.dir=stopped/{name}", "run.resume=true", f"strategy.overlap={overlap}".lower()]
    return train(load_config(Path(f"{name}.toml"), given), SerialCommunicator())


@pytest.mark.parametrize("first", [False, True])
def test_another_overlap_is_refused(settings, first):
    Path("stopped/new").mkdir(parents=True)
    Path("stopped/new/config.toml").write_text(settings.read_text())  # the user's, not a run's
    loss = resume("new", first).final_loss
    with pytest.raises(ConfigError, match=rf"strategy\.overlap was {first}"):
        resume("new", not first)
    assert resume("new", first).final_loss == loss


@pytest.mark.medium
def test_the_overlap_of_0_6_0_is_that_of_its_settings(unpack_release):
    unpack_release("c152d2b", "training")
    with pytest.raises(ConfigError, match=r"strategy\.overlap was True"):
        resume("gossip-4-bits", False)
    resume("gossip-4-bits", True)


@pytest.mark.medium
@pytest.mark.parametrize("commit", ["2dad7c3", "ecbb87e"])
def test_a_run_whose_release_ignored_overlap_goes_on_without(unpack_release, caplog, commit):
    unpack_release(commit, "training")
    for _ in range(2):
        resume("gossip", True)
    assert caplog.text.count("began without it") == 2
    assert not load_config(Path("stopped/gossip/config.toml")).strategy.overlap


def test_a_tuning_compares_overlap_if_it_has_stored_it(settings):
    config = SearchConfig.model_validate(
        {
            "objective": {"train": str(settings)},
            "space": {"train.lr": {"low": 0.01, "high": 0.1}},
            "algorithm": {"name": "random"},
            "budget": {"evaluations": 1},
            "run": {"dir": "tuning", "resume": True},
        }
    )
    optimise(config, SerialCommunicator())
    settings.write_text(settings.read_text() + "strategy.overlap = true\n")
    with pytest.raises(ConfigError, match=r"strategy\.overlap was False"):
        optimise(config, SerialCommunicator())
    facts = json.loads((file := Path("tuning/objective.json")).read_text())
    del facts["strategy.overlap"]
    file.write_text(json.dumps(facts))
    optimise(config, SerialCommunicator())


@pytest.mark.parametrize(
    ("name", "fact", "key"),
    [
        ("gossip", "mixing_momentum", "mixing_momentum"),
        ("parameter-server", "synchronous_steps", "staleness_policy"),
    ],
)
def test_an_older_tuning_keeps_its_rule(settings, monkeypatch, name, fact, key):
    def value(config, *_):
        is_fixed.append(key in config.strategy.model_fields_set)
        return 0.0

    monkeypatch.setattr(sys.modules[optimise.__module__], "_value", value)
    settings.write_text(settings.read_text().replace("gossip", name))
    is_fixed, file = [], Path("tuning/objective.json")
    tables = {"objective": {"train": str(settings)}, "run": {"dir": "tuning", "resume": True}}
    tables |= {"space": {"train.lr": {"low": 0.01, "high": 0.1}}, "algorithm": {"name": "random"}}
    for count in 1, 2, 3, 4:
        config = SearchConfig.model_validate(tables | {"budget": {"evaluations": count}})
        optimise(config, SerialCommunicator())
        if count == 2:
            del (facts := json.loads(file.read_text()))[f"strategy.{fact}"]
            file.write_text(json.dumps(facts))
    assert is_fixed == [False, False, True, True]


@pytest.mark.medium
@pytest.mark.parametrize("name", ["gossip", "async-gossip"])
def test_the_template_says_if_it_replaces_a_strategy(settings, capsys, monkeypatch, name):
    monkeypatch.setattr("paropt_hpc.cli.train.plot_training", str)
    settings.write_text(settings.read_text().replace("gossip", name))
    with pytest.raises(SystemExit) as ended:
        main(["train", "--set", "strategy.name=gossip", str(settings), "--resume"])
    assert not ended.value.code
    assert (f"replaces the strategy '{name}'" in capsys.readouterr().err) == (name != "gossip")


def test_the_state_of_push_sum_has_the_model_unless_the_caller_writes_one():
    saved, loaded = (PushSum(SerialCommunicator(), SGD(1.0), topology.ring(1)) for _ in range(2))
    saved.start(np.full(1, 5.0))
    loaded.start(params := np.zeros(1))
    loaded.load_state_dict(saved.state_dict())
    assert (loaded.consensus(params), loaded.consensus(params + 2)) == (5, 2)
    loaded.step(params, np.ones(1))
    assert (params, loaded.consensus(np.zeros(1))) == (4, 0)
