import math

import pytest

from paropt_hpc.errors import ConfigError
from paropt_hpc.settings import validate
from paropt_hpc.train.config import Config, EarlyStoppingConfig
from paropt_hpc.train.early_stopping import EarlyStopping


def stopping(patience, **settings):
    return EarlyStopping(EarlyStoppingConfig(metric="loss", patience=patience, **settings))


def stopped_after(watch, values):
    for epoch, value in enumerate(values, 1):
        watch.update(value)
        if watch.stopped:
            return epoch
    return None


@pytest.mark.parametrize(
    ("watch", "values", "expected"),
    [
        (stopping(2), [3.0, 2.0, 1.0, 0.5], None),
        (stopping(2), [3.0, 3.0, 3.0, 0.5], 3),
        (stopping(2), [3.0, 4.0, 2.0, 4.0, 4.0], 5),
        (stopping(1, min_delta=0.5), [3.0, 2.4, 2.0], 3),  # 0.4 better is not enough
        (stopping(2, mode="max"), [0.1, 0.2, 0.2, 0.1], 4),
        (stopping(2), [math.nan, math.nan, 1.0], 2),
    ],
)
def test_stops_when_the_patience_is_exhausted(watch, values, expected):
    assert stopped_after(watch, values) == expected


def test_small_steps_that_add_up_are_an_improvement():
    watch = stopping(3, min_delta=0.5)
    assert stopped_after(watch, [3.0, 2.7, 2.4, 2.1, 1.8]) is None


def test_state_comes_back():
    watch, copy = stopping(2, mode="max"), stopping(2, mode="max")
    watch.update(0.5)
    watch.update(0.4)
    copy.load_state_dict(watch.state_dict())
    assert (copy.best, copy.waited) == (0.5, 1)
    copy.update(0.45)
    assert copy.stopped


@pytest.mark.parametrize(
    "table", [{"patience": 0}, {"min_delta": -0.1}, {"min_delta": math.nan}, {"mode": "up"}]
)
def test_errors(table):
    with pytest.raises(ConfigError, match="should be"):
        validate(Config, {"early_stopping": table}, "run.toml")
