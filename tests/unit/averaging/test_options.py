"""The arguments that an `Averager` remembers for its report."""

import sys

from paropt_hpc import Averager
from paropt_hpc.comm import SerialCommunicator


def test_a_tracer_may_read_the_local_variables():
    def tracer(frame, event, argument):
        return tracer if "pairwise_weights" in frame.f_locals else None

    before = sys.gettrace()
    sys.settrace(tracer)
    try:
        average = Averager(SerialCommunicator(), bits=4)
    finally:
        sys.settrace(before)
    assert average.report().options == {"bits": 4}
