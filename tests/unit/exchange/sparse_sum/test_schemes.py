"""When the ranges of owners are drawn anew."""

import numpy as np
import pytest

from paropt_hpc.exchange.sparse_sum.schemes import SumMemory, rebalance


@pytest.mark.parametrize(
    ("loads", "imbalance", "stay"),
    [([102, 98], 1.02, True), ([110, 90], 1.1, False), ([0, 0], 0, True)],
)
def test_only_uneven_ranges_are_forgotten(loads, imbalance, stay):
    memory = SumMemory()
    memory.bounds = np.array([0, 5, 10])
    assert rebalance(memory, np.array(loads)) == pytest.approx(imbalance)
    assert (memory.bounds is not None) == stay
