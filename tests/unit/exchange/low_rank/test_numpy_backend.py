"""The operations of the low-rank codec on NumPy's arrays."""

import numpy as np

from paropt_hpc.exchange.low_rank.bit_budget import DENSE
from paropt_hpc.exchange.low_rank.numpy_backend import Operations


def test_spread_undoes_joined():
    pieces, copies = [np.arange(3.0), np.arange(2.0)], [np.empty(3), np.empty(2)]
    Operations().spread(vector := Operations().joined(pieces), copies)
    assert vector.dtype == np.float32
    np.testing.assert_equal(copies, pieces)


def test_what_is_selected_and_what_is_left_add_up():
    spans, code = [700, 300], DENSE._replace(kept=64)
    left = (given := np.random.default_rng(0).standard_normal(1000, "f4")).copy()
    Operations().select(left, spans, code, message := np.empty(sum(map(code.nbytes, spans)), "u1"))
    assert np.linalg.norm(left) < np.linalg.norm(given)
    Operations().add(left, spans, code, [message])
    np.testing.assert_allclose(left, given, atol=1e-6)
