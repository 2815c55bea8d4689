import tomllib
from typing import Literal

import pytest

from paropt_hpc.errors import ConfigError
from paropt_hpc.settings import to_toml
from paropt_hpc.train import SGD, Config, load_config
from paropt_hpc.train.config import identity
from paropt_hpc.train.optimizers import OptimizerConfig


@pytest.fixture
def config_file(tmp_path):
    path = tmp_path / "run.toml"
    path.write_text("[train]\nlr = 0.2\n")
    return path


def test_file_and_assignments(config_file):
    config = load_config(config_file, ["train.epochs=3", "compress.method=topk", "train.lr=1"])
    assert config.train.epochs == 3
    assert config.compress.method == "topk"
    assert config.train.lr == 1


def test_an_empty_file_gives_the_defaults(tmp_path):
    (tmp_path / "empty.toml").write_text("")
    assert load_config(tmp_path / "empty.toml") == Config()


@pytest.mark.parametrize(
    "assignments",
    [
        [],
        ["model.hidden=[7, 5]", "data.scale=standard"],
        ["strategy.name=localsgd", "strategy.period=3", "train.optimizer=adam"],
        ["strategy.name=localsgd", "compress.method=topk", "exchange.scheme=split"],
        ["compress.method=topk", "compress.overshoot=1.5", "train.schedule=cosine"],
    ],
)
def test_written_settings_read_back_the_same(config_file, tmp_path, assignments):
    config = load_config(config_file, assignments)
    written = tmp_path / "written.toml"
    written.write_text(to_toml(config))
    assert load_config(written) == config
    tables = tomllib.loads(to_toml(config))
    assert set(tables) == set(Config.model_fields)
    assert tables["train"]["lr"] == 0.2


@pytest.mark.parametrize(
    ("assignment", "text"),
    [
        ("train.learning_rate=1", "unknown key train.learning_rate"),
        ("train.momentun=0.9", "did you mean train.momentum?"),
        ("trian.lr=0.1", "did you mean train"),
        ("model.lr=0.1", "did you mean train.lr?"),
        ("compress.densty=0.1", "did you mean compress.density?"),
        ("train.lr=fast", "train.lr should be a valid number, got 'fast'"),
        ("train.epochs=2.5", "train.epochs should be a valid integer"),
        ("train.epochs=0", "train.epochs should be greater than or equal to 1, got 0"),
        ("train.lr=nan", "train.lr should be"),
        ("compress.method=topk compress.density=0", "compress.density should be greater than 0"),
        ("compress.method=topk compress.density=1.5", "density should be less than or equal to 1"),
        ("compress.method=top", "compress.method should be 'none', 'quantize', 'topk', 'rand"),
        ("compress.method=threshold", "compress.threshold must be set"),
        ("compress.method=quantize", "compress.values must be set"),
        ("compress.values=int8", "compress.values does nothing with compress.method = 'none'"),
        ("compress.method=randomk compress.overshoot=2", "= 'randomk', only with 'topk'; remove"),
        ("strategy.period=4", "strategy.period does nothing with strategy.name = 'allreduce'"),
        ("strategy.name=push-sum strategy.x=1", "unknown key strategy.x; known are name, topology"),
        ("train.optimizer=adam train.momentum=0", "with train.optimizer = 'adam', only with 'sgd'"),
        ("train.lr_end=0", "train.lr_end does nothing with train.schedule = 'constant'"),
        ("strategy.name=localsgd train.clip_norm=1", "train.clip_norm needs strategy.name = 'all"),
        ("strategy.name=gossip compress.method=topk", "'gossip' does not compress"),
        ("strategy.name=choco", "needs a compress.method"),
        ("exchange.dtype=float16 compress.method=topk", "= 'sparse', only with 'dense'; remove"),
        ("exchange.name=dense compress.method=topk", "'dense' does not compress; set exchange.na"),
        ("exchange.name=sparse", "needs a compress.method"),
        ("compress.method=topk exchange.bits=2", "or set compress.bits"),
        ("exchange.name=few-bits compress.bits=2", "or set exchange.bits"),
        ("strategy.name=gossip exchange.dtype=float16", "exchange.dtype needs strategy.name = 'al"),
        ("strategy.name=localsgd exchange.algorithm=nccl", "needs train.device = 'gpu'"),
        ("strategy.name=localsgd exchange.name=sparse", "needs a compress.method"),
        ("strategy.name=localsgd train.accumulate=2", "accumulate needs strategy.name = 'allred"),
        ("model.hidden=[8,0]", "model.hidden.1 should be greater than or equal to 1"),
        ("data.format=npz", "data.train must name a file"),
        ("train.lr", "--set takes SECTION.KEY=VALUE"),
        ("lr=0.1", "--set takes SECTION.KEY=VALUE"),
    ],
)
def test_bad_settings_name_key_and_remedy(config_file, assignment, text):
    with pytest.raises(ConfigError) as caught:
        load_config(config_file, assignment.split())
    assert text in str(caught.value)
    assert "\n" not in str(caught.value)


def test_another_method_drops_the_settings_of_the_previous_one(tmp_path):
    path = tmp_path / "run.toml"
    path.write_text('[compress]\nmethod = "topk"\ndensity = 0.1\n[train]\nmomentum = 0.5\n')
    config = load_config(path, ["compress.method=none", "train.optimizer=adam"])
    assert config.compress.method == "none"
    assert load_config(path, ["train.schedule=cosine"]).train.momentum == 0.5
    with pytest.raises(ConfigError, match="momentum does nothing with"):
        load_config(path, ["train.optimizer=adam", "train.momentum=0.9"])


def test_a_new_optimizer_needs_only_a_settings_class(config_file, monkeypatch):
    monkeypatch.setattr(OptimizerConfig, "choices", dict(OptimizerConfig.choices))

    class SignConfig(OptimizerConfig):
        optimizer: Literal["sign"] = "sign"
        shrink: float = 0.5

        def make_optimizer(self, rate, layers):
            return SGD(lambda step: rate(step) * self.shrink)

    config = load_config(config_file, ["train.optimizer=sign", "train.shrink=0.25"])
    assert config.train.build(10, []).lr == 0.2 * 0.25
    assert identity(config)["train"]["shrink"] == 0.25
    assert "shrink" not in identity(Config())["train"]


def test_a_key_outside_any_table(tmp_path):
    path = tmp_path / "run.toml"
    path.write_text("lr = 0.1\n")
    with pytest.raises(ConfigError, match=r"unknown key lr; did you mean train\.lr\?"):
        load_config(path)


def test_a_table_that_is_a_value(tmp_path):
    (tmp_path / "run.toml").write_text("train = 3\n")
    for assignments in ([], ["train.lr=1"]):
        with pytest.raises(ConfigError, match="train should be a table, got 3"):
            load_config(tmp_path / "run.toml", assignments)


def test_missing_and_broken_files(tmp_path):
    with pytest.raises(ConfigError, match=r"cannot read .*none\.toml: No such file"):
        load_config(tmp_path / "none.toml")
    (tmp_path / "broken.toml").write_text("[train\n")
    with pytest.raises(ConfigError, match="not valid TOML"):
        load_config(tmp_path / "broken.toml")
    (tmp_path / "binary.toml").write_bytes(b"\xff\xfe\x00")
    with pytest.raises(ConfigError, match="save the file as UTF-8"):
        load_config(tmp_path / "binary.toml")
