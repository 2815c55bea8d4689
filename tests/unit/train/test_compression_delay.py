"""The log messages about compression before a run."""

import logging
import re

import pytest

from paropt_hpc.train import Config
from paropt_hpc.train.compression_delay import describe_compression, least_density

LOCAL_SGD = {"name": "localsgd", "period": 4}


def config_of(compress, strategy=None, **train):
    tables = {"compress": {"method": "topk"} | compress, "train": train}
    return Config.model_validate(tables | ({"strategy": strategy} if strategy else {}))


@pytest.mark.parametrize(
    ("compress", "train", "density"),
    [
        ({}, {}, 2.5 / 1000),
        ({"overshoot": 1.5}, {}, 1.25 / 1000),
        ({}, {"accumulate": 4}, 10 / 1000),
        ({}, {"optimizer": "adam"}, 20 / 1000),
        ({"overshoot": 1.5}, {"optimizer": "lamb"}, 20 / 1000),
        ({"method": "quantize", "values": "int8"}, {"optimizer": "adam"}, 0),
    ],
)
def test_least_density(compress, train, density):
    assert least_density(config_of(compress, **train), 1000) == pytest.approx(density)


def test_least_density_is_at_most_one():
    assert least_density(config_of({}), 2) == 1


@pytest.mark.parametrize(
    ("compress", "sizes", "level", "text"),
    [
        ({}, (5000, 2, 3990), "WARNING", r"400 steps .* \(4 local steps / density 0\.01\), 10% of"),
        ({}, (5000, 2, 960), "WARNING", "42% .* final loss; keep .* below 96, or train for"),
        ({}, (5000, 2, 4000), "INFO", "10% of the run; a longer wait raises"),
        ({}, (5000, 2, 40_000), "INFO", " 1% of the run; a longer"),
        ({}, (5000, 1, 10), "INFO", "is not used: one rank"),
        ({"method": "none"}, (5000, 2, 39), "WARNING", r"\(4 local steps / density 1\)"),
        ({"method": "none"}, (5000, 2, 40), None, ""),
    ],
)
def test_local_sgd_reports_how_late_changes_are_sent(caplog, compress, sizes, level, text):
    caplog.set_level(logging.INFO, "paropt_hpc")
    describe_compression(config_of(compress, LOCAL_SGD), *sizes)
    assert [record.levelname for record in caplog.records] == ([level] if level else [])
    assert re.search(text, caplog.text)


@pytest.mark.parametrize(
    ("compress", "sizes", "level", "text"),
    [
        ({}, (5000, 1, 10), "INFO", "compress.method = 'topk' is not used: one rank"),
        ({"method": "randomk"}, (246, 2, 10), "INFO", "246 entries are sent whole, below 4,096"),
        ({}, (5000, 2, 200), "WARNING", "100 steps late, .* set compress.density = 0.013"),
        ({}, (5000, 2, 250), None, ""),
        ({"method": "none"}, (246, 1, 10), None, ""),
    ],
)
def test_all_reduce_reports_how_late_gradients_are_sent(caplog, compress, sizes, level, text):
    caplog.set_level(logging.INFO, "paropt_hpc")
    describe_compression(config_of(compress), *sizes)
    assert [record.levelname for record in caplog.records] == ([level] if level else [])
    assert re.search(text, caplog.text)
