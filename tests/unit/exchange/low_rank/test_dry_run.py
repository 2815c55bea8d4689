"""A step of the low-rank method without another rank."""

import numpy as np

from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.reducer import dry_run


def test_the_steps_deliver_a_constant_gradient():
    step, total = dry_run(Operations(), [(64, 80)]), 0
    gradient = np.random.default_rng(0).standard_normal(64 * 80, "f4")
    for _ in range(100):
        step(mean := gradient.copy())
        total += mean
    assert np.linalg.norm(total / 100 - gradient) < 0.15 * np.linalg.norm(gradient)
