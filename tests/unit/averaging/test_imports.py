"""Every rank of a job opens every module, so an `Averager` loads only what its method needs."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
import numpy as np
from paropt_hpc import Averager
from paropt_hpc.comm import SerialCommunicator

def loaded():
    return [name for name in sys.modules if name.startswith(("paropt_hpc", "pydantic"))]

assert len(loaded()) <= 150, len(loaded())
average = Averager(SerialCommunicator(), **{options})
average(np.ones(10_000))
average.load_state_dict(average.state_dict())
print(*loaded())
"""


@pytest.mark.parametrize(
    ("options", "unused"),
    [
        ({}, ["pydantic", "paropt_hpc.gossip", "comm.gpu.", "quantized.reducer", "topk.reducer"]),
        ({"method": "quantized"}, ["pydantic", "paropt_hpc.gossip", "topk.reducer"]),
    ],
    ids=["exact", "quantized"],
)
def test_other_methods_and_the_settings_stay_unloaded(options, unused):
    command = sys.executable, "-c", PROGRAM.format(options=options)
    names = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert [one for one in unused if one in names] == []
