"""No kernel waits for the threads that a fork has left behind."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import os, signal, numpy as np
from paropt_hpc.kernels import topk
x = np.arange(3e6)
topk.select(x, 5)
if os.fork():
    raise SystemExit(os.waitstatus_to_exitcode(os.wait()[1]))
signal.alarm(30)
print(topk.select(x, 1).indices)
"""


@pytest.mark.medium
def test_a_kernel_runs_in_a_forked_child():
    variables = os.environ | {"OMP_NUM_THREADS": "2"}
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], env=variables) == b"[2999999]\n"
