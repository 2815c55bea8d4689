"""A residual in a longer vector."""

import numpy as np

from paropt_hpc.exchange.topk.base import TopKBase


def test_the_new_array_gets_zeros_between_the_old_ones():
    old = {"a": (2,), "c": (1, 2)}
    new = {"a": (2,), "b": (3,), "c": (1, 2)}
    saved = {"compressor": {"residual": np.arange(1.0, 5), "steps": 7}}
    state = TopKBase().widened(saved, old, new)
    np.testing.assert_equal(state["compressor"], {"residual": [1, 2, 0, 0, 0, 3, 4], "steps": 7})
