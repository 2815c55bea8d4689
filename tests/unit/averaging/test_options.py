"""The arguments that an `Averager` remembers for its report."""

import sys
from copy import deepcopy

import numpy as np
import pytest
from whole_step import step_of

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


@pytest.mark.parametrize("method", ["quantized", "topk", "gossip"])
def test_an_averager_of_one_rank_can_be_copied_after_a_call(method):
    arrays = [np.ones(3001, "f4"), np.ones(2001, "f4")]
    step_of(average := Averager(SerialCommunicator(), method=method), arrays)
    np.testing.assert_equal(step_of(deepcopy(average), arrays), arrays)
