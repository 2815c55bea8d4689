"""`paropt_hpc.train` imports its modules on demand."""

import subprocess
import sys

import pytest

from paropt_hpc import train

SCRIPT = """
import sys
from paropt_hpc import Averager, train

loaded = {"loop", "data", "config"} & vars(train).keys() | {"torch"} & sys.modules.keys()
assert not loaded, loaded
assert train.StrategyConfig(name="localsgd").period
assert train.Trainer is sys.modules["paropt_hpc.train.loop"].Trainer
"""


@pytest.mark.medium
def test_an_averager_loads_no_readers_and_no_loop():
    subprocess.run([sys.executable, "-c", SCRIPT], check=True)


def test_all_names_are_found():
    assert all(getattr(train, name) and name in dir(train) for name in train.__all__)
