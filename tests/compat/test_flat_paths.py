"""The modules of `comm` still have the paths that they had in 0.6.0, before its folders."""

import subprocess
import sys

import pytest

MOVED = """
_array_order _arrival _neighbor_transfer _spelling agreement buffers cost_model data_movement
dense_reducer emulated_link ending failures gpu_allreduce gpu_collectives gpu_mpi lanes layout
library_reduce long_waits native neighbor_exchange pacing point_to_point polling request
ring_allreduce traffic transport
"""
PROGRAM = """
import importlib, inspect, pickle, sys

counters = pickle.loads(b"cparopt_hpc.comm.traffic\\nTraffic\\n.")
from paropt_hpc import comm

assert counters is comm.Traffic
for name in sys.argv[1:]:
    module = importlib.import_module(f"paropt_hpc.comm.{name}")
    assert module.__file__.endswith(f"/{name}.py") and sys.modules[module.__name__] is module
    assert getattr(comm, name) is module or name == "ring_allreduce"
assert inspect.isfunction(comm.ring_allreduce)
"""


@pytest.mark.medium
def test_old_paths_give_todays_modules_without_a_warning():
    command = [sys.executable, "-W", "error", "-c", PROGRAM, *MOVED.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_folder_has_the_names_of_the_module_that_it_hides():
    with pytest.deprecated_call():
        exec("from paropt_hpc.comm.allreduce import *", names := {})
    assert names["AllReduce"] is names["DenseReducer"]
