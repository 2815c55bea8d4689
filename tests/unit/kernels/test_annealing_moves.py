"""The moves of permutations and bit strings."""

import numpy as np
import pytest

from paropt_hpc.kernels import reference
from paropt_hpc.kernels.reference.annealing_moves import BIT_MOVES, ORDER_MOVES

pytestmark = pytest.mark.sanitized

native = pytest.importorskip("paropt_hpc._native")


def proposed(module, x, menu, count=40, slots=4099):
    tags, moves = np.zeros(slots, np.uint32), np.empty(count, np.uint32)
    trials = np.empty((count, len(x)), np.uint32)
    module.propose_moves(np.uint32(x), np.uint32(menu), 2**63 + len(x), tags, trials, moves)
    return trials, moves, tags


@pytest.mark.parametrize("n", [2, 3, 8, 33, 257])
def test_permutations_equal_the_reference_and_stay_valid(n):
    x = np.random.default_rng(n).permutation(n)
    found = proposed(native, x, ORDER_MOVES)
    np.testing.assert_equal(found, proposed(reference, x, ORDER_MOVES))
    assert (np.sort(found[0]) == np.arange(n)).all()


@pytest.mark.parametrize("x", [[0], [1] * 9, [0] * 9, [0, 1, 1] * 11])
def test_bits_equal_the_reference(x):
    np.testing.assert_equal(proposed(native, x, BIT_MOVES), proposed(reference, x, BIT_MOVES))


def test_no_neighbor_comes_twice():
    trials, _, _ = proposed(native, range(8), ORDER_MOVES, count=100, slots=1 << 20)
    assert len({*map(tuple, trials), tuple(range(8))}) == 101


@pytest.mark.parametrize(
    ("x", "menu", "slots"),
    [([], [9], 1), ([0], [0], 1), ([0, 1], [], 1), ([0, 1], [13], 1), ([0, 1], [0], 0)],
)
def test_arguments_that_would_crash_are_refused(x, menu, slots):
    with pytest.raises(ValueError, match=r"out of range|two places"):
        proposed(native, x, menu, slots=slots)
