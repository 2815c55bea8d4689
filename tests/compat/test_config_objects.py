"""Programs read, make, copy and send a `Config` as they did with 2dad7c3."""

import json
import pickle
from pathlib import Path

import pytest

from paropt_hpc.train.config import CompressConfig, Config, StrategyConfig, TrainConfig

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated; use :DeprecationWarning")

SURFACE = Path(__file__).parents[1] / "fixture" / "releases" / "2dad7c3" / "surface.json"


def test_every_key_can_be_read():
    config, lost = Config(train={"optimizer": "adam"}), {}
    for name, default in json.loads(SURFACE.read_text())["settings"].items():
        if name.startswith("train ") and default is not None:
            table, key = name.removeprefix("train ").split(".")
            if key not in dict(getattr(config, table)):
                lost[name] = repr(getattr(getattr(config, table), key)), default
    assert "train strategy.wire" in lost
    assert {name: pair for name, pair in lost.items() if pair[0] != pair[1]} == {}


def test_a_moved_key_has_the_value_of_its_own_config():
    half = Config(strategy={"wire": "float16"})
    full = half.model_copy(update={"exchange": Config().exchange})
    with pytest.deprecated_call(match=r"use config\.exchange\.dtype"):
        assert (half.strategy.wire, full.strategy.wire) == ("float16", "full")
    assert half.strategy == full.strategy
    assert half.strategy.get("period") is None
    assert not hasattr(half.strategy, "wires")


@pytest.mark.parametrize(
    ("name", "before", "change"),
    [
        ("strategy", {}, {"name": "gossip"}),
        ("strategy", {"wire": "float16"}, {"wire": "bfloat16"}),
        ("train", {"momentum": 0.5, "epochs": 3}, {"optimizer": "adam"}),
        ("compress", {}, {"method": "topk", "density": 0.1}),
        ("compress", {"method": "topk", "density": 0.1}, {"method": "none"}),
        ("model", {}, {"name": "cnn"}),
        ("data", {}, {"format": "own:data"}),
    ],
)
def test_a_changed_copy_equals_settings_written_that_way(name, before, change):
    config = Config(**{name: before})
    copy = config.model_copy(update={name: getattr(config, name).model_copy(update=change)})
    assert copy == Config(**{name: before | change})


def test_tables_are_made_by_their_classes():
    assert Config(
        train=TrainConfig(epochs=2),
        strategy=StrategyConfig(name="choco"),
        compress=CompressConfig(method="topk"),
    ) == Config(train={"epochs": 2}, strategy={"name": "choco"}, compress={"method": "topk"})


def test_a_config_is_pickled():
    config = Config(train={"optimizer": "adam", "schedule": "cosine"}, strategy={"wire": "float16"})
    sent = pickle.loads(pickle.dumps(config))
    assert sent == config
    assert (sent.strategy.wire, sent.train.momentum) == ("float16", 0.9)
