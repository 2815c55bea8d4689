"""A loop that fails to capture its step in a CUDA graph can go on eagerly."""

from contextlib import suppress

import cupy
import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.comm import SerialCommunicator

GIVEN = [np.arange(n, dtype="f4") for n in (4000, 300)]
CALLS = 300  # more than twice the events that uploads share


@pytest.mark.parametrize("spoiled_by", ["a wait", "an Averager"])  # the first is the control
def test_later_calls_work(spoiled_by):
    with cupy.cuda.Stream(non_blocking=True) as stream:
        arrays, average = [*map(cupy.asarray, GIVEN)], Averager(SerialCommunicator())
        average(arrays, out=arrays)
        spoil = (
            stream.synchronize if spoiled_by == "a wait" else lambda: average(arrays, out=arrays)
        )
        stream.begin_capture()
        try:
            with pytest.raises(Exception, match=r"(?i)captur"):
                spoil()
        finally:
            with suppress(cupy.cuda.runtime.CUDARuntimeError):
                stream.end_capture()
        average = Averager(SerialCommunicator())
        for _ in range(CALLS):
            for found, expected in zip(average(arrays), GIVEN, strict=True):
                np.testing.assert_array_equal(found.get(), expected)
