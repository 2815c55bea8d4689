"""Private modules that have moved keep their paths, their names and their loggers."""

import logging
import subprocess
import sys
from importlib.util import find_spec

import pytest

from paropt_hpc._deprecation import logger

# Those of 0.8.0 and 0.12.0, each with a name that it defined.
MODULES = """
train._averager.agreement:Samples train._averager.averager:Averager train._averager.engine:Engine
train._averager.methods:ByGossip train._averager.packing:Packing train._averager.slots:Slots
train._module_state:is_module train._placement:stays_on_gpu
train.strategies._device_mixing:DeviceCopies train.strategies._exact_mixing:ExactMixing
train.strategies._mixing_weights:Rule train.strategies._native_step:NativeStep
train.strategies._node_gossip:NodeGossip train.strategies._public_copies:PublicCopies
exchange.top_k.exchange:TopKShare exchange.top_k.mean:TopKMean exchange.top_k.plan:Layout
exchange.top_k._clipping:Clipping exchange._by_nodes:ByNodes exchange._link_hint:log_hint
exchange._node_leaders:NodeLeaders exchange._node_peers:NodePeers exchange._node_sparse:NodeMean
exchange._node_top_k:NodeTopK exchange._nodes:Nodes
exchange.quantized:QuantizedMean exchange.few_bits:FewBitMean exchange.few_bits:rate_of
exchange.changes.mean:Changes exchange.changes.rule:Rule exchange._quantized_mean:Quantized
exchange.changes.segments:Sender
"""
PROGRAM = """
import pickle, sys
import paropt_hpc

paropt_hpc.Averager
assert paropt_hpc.train.Averager is paropt_hpc.Averager
assert paropt_hpc.exchange.top_k is paropt_hpc.exchange.low_rank
for module, name in (one.split(":") for one in sys.argv[1:]):
    found = pickle.loads(f"cparopt_hpc.{module}\\n{name}\\n.".encode())
    assert found is getattr(sys.modules[found.__module__], found.__name__)
    assert found.__module__ != f"paropt_hpc.{module}"
files = {one.__file__: set() for one in sys.modules.values() if vars(one).get("__file__")}
for one in sys.modules.values():
    files.get(vars(one).get("__file__"), set()).add(id(one))
assert not [file for file, copies in files.items() if "paropt_hpc" in file and len(copies) > 1]
"""


@pytest.mark.medium
def test_old_paths_give_todays_modules_without_a_warning():
    command = [sys.executable, "-W", "error", "-c", PROGRAM, *MODULES.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("name", ["exchange.top_k.passes", "exchange._no", "train._averager.x"])
def test_other_paths_are_not_found(name):
    assert find_spec(f"paropt_hpc.{name}") is None


@pytest.mark.parametrize(
    ("today", "released"),
    [
        ("averaging.engine", "train._averager.engine"),
        ("gossip.public_copies", "train.strategies._public_copies"),
        ("exchange.low_rank.mean", "exchange.top_k.mean"),
        ("exchange.dense", "exchange.dense"),
    ],
)
def test_a_module_logs_under_its_released_name(today, released):
    assert logger(f"paropt_hpc.{today}") is logging.getLogger(f"paropt_hpc.{released}")
