"""A function that waits in a collective of its own gets the remedy, and its job ends."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
from mpi4py import MPI
from paropt_hpc import minimize
from paropt_hpc.metaheuristics.scipy_api import error_messages as _stalls

_stalls._INTERVAL, _stalls._TIMES = 0.2, 0
keys = {"options": {"population": 9}, "noisy": True}  # or the comparison of the ranks would find it
minimize(lambda x: MPI.COMM_WORLD.allreduce(x @ x), [(-5, 5)] * 2, **keys)
"""


@pytest.mark.medium
def test_a_collective_with_unequal_shares_of_rows():
    command = [
        os.environ.get("PAROPT_MPIEXEC", "mpiexec"),
        "-n",
        "2",
        sys.executable,
        "-c",
        PROGRAM,
    ]
    variables = os.environ | {"PAROPT_TIMEOUT": "6"}
    ended = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=90)
    warning, *_, error = (line for line in ended.stderr.splitlines() if "COMM_SELF" in line)
    assert "no call of f has returned" in warning
    assert "CollectiveTimeout" in error
    assert ended.returncode
