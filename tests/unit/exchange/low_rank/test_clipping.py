"""The share of the residual that is kept, by the factors of a loop's clipping."""

import numpy as np
import pytest

from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.schedule import Clipping


@pytest.mark.parametrize(
    ("factors", "share"),
    [
        ([1] * 9 + [0.01], 2**-7),
        ([0.1] * 60 + [0.001] * 15, 2**-7),
        ([1] * 9 + [np.nan, np.inf] * 9 + [0.25], 0.25),
        ([1] * 9 + [0.2], 0.25),  # the nearest power of two, not the one below
        ([1] * 9 + [0.6], 1),
        ([1] * 9 + [np.nan], 1),
        ([1, 0.1] * 30, 1),  # alternating tasks
        ([1] * 60 + [0.01] * 25, 1),  # a new phase
        ([0] * 9, 1),
    ],
)
def test_only_an_unusual_factor_counts_and_only_once(factors, share):
    clipping = Clipping(Operations())
    for factor in factors:
        clipping.note(factor)
        found = clipping.take()
    assert (found.tolist(), found.dtype) == ([share], np.float32)
    assert clipping.take() is None
