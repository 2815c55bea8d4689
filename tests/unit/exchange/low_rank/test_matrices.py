"""The state of the rows or the columns of a matrix."""

import numpy as np

from paropt_hpc.exchange.low_rank.matrices import IDLE_STEPS, Side
from paropt_hpc.exchange.low_rank.numpy_backend import Operations


def test_a_row_is_masked_after_so_many_steps_without_a_gradient():
    side = Side(Operations(), 1, 2, 0)
    side.mask(np.ones((1, 2)), 1)
    masks = [side.mask(np.array([[1, 0]]), 1)[0].tolist() for _ in range(IDLE_STEPS)]
    assert masks == [[1, 1]] * (IDLE_STEPS - 1) + [[1, 0]]


def test_the_basis_finds_the_dominant_direction():
    side, rng = Side(Operations(), 1, 32, 1), np.random.default_rng(0)
    side.mask(np.ones((1, 32)), 1)
    matrix = np.outer(rng.standard_normal(8), direction := rng.standard_normal(32)).astype("f4")
    for _ in range(10):
        side.follow([matrix[None]], np.ones((1, 1), "f4"), 0.2)
    assert abs(side.basis[0, 0] @ direction) > 0.999 * np.linalg.norm(direction)
