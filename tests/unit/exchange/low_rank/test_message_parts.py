"""The parts of a low-rank message."""

import numpy as np
import pytest

from paropt_hpc.exchange.low_rank.bit_budget import DENSE
from paropt_hpc.exchange.low_rank.codec import Flags, Quantized, Sparse
from paropt_hpc.exchange.low_rank.numpy_backend import Operations

N, CODE = 1024, DENSE._replace(kept=64)
GIVEN = np.random.default_rng(0).standard_normal(N, "f4")


def sent(stream):
    stream.values[:], span = GIVEN, slice(0, N)
    stream.pack(span, CODE, message := np.empty(stream.nbytes(span, CODE), np.uint8))
    stream.add(span, CODE, [message], arrived := np.zeros(N, "f4"))
    return arrived


@pytest.mark.parametrize(
    "stream", [Quantized(Operations(), N, 4, feedback=True), Sparse(Operations(), [600, 424])]
)
def test_a_stream_keeps_what_it_has_not_sent(stream):
    arrived = sent(stream)
    assert arrived.any()
    np.testing.assert_allclose(arrived + stream.values, GIVEN, atol=1e-6)


def test_flags_say_which_values_are_positive():
    assert np.array_equal(sent(Flags(Operations(), N)), GIVEN > 0)
