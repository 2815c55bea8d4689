"""The order of an array's axes, and the count of the ranks' votes."""

from itertools import permutations

import numpy as np
import pytest
from numpy.lib.stride_tricks import as_strided

from paropt_hpc.averaging.arrays import axis_order
from paropt_hpc.averaging.arrays.axis_order import ABSTAINS, FOR_C_ORDER, Vote, Weight
from paropt_hpc.errors import ConfigError

FORTRAN = np.zeros((4, 5, 6), order="F")
REVERSED = 2, 1, 0


@pytest.mark.parametrize("order", list(permutations(range(3)))[1:])
def test_a_part_of_the_vector_has_its_order(order):
    vector = np.arange(24.0)
    array = axis_order.as_array(vector, (2, 3, 4), order)
    assert array.shape == (2, 3, 4)
    assert axis_order.vote_of(array) == Vote(Weight.LAYOUT, order)
    assert np.array_equal(axis_order.as_in_vector(array, order).ravel(), vector)


@pytest.mark.parametrize("array", [FORTRAN[1:-1, 1:-1, 1:-1], FORTRAN[::2, ::-1, ::-3]])
def test_gaps_and_directions_do_not_matter(array):
    assert axis_order.vote_of(array).order == REVERSED


@pytest.mark.parametrize("stride", [0, 8, 16, 4000])
def test_the_stride_of_an_axis_of_length_1_does_not_matter(stride):
    assert axis_order.vote_of(as_strided(FORTRAN, (4, 1, 5), (8, stride, 32))).order == REVERSED
    assert axis_order.vote_of(as_strided(FORTRAN, (4, 1, 5), (40, stride, 8))) == FOR_C_ORDER
    assert axis_order.vote_of(as_strided(FORTRAN, (1, 4), (stride, 8))) == FOR_C_ORDER


def test_what_has_no_order():
    assert axis_order.vote_of(np.broadcast_to(0.0, (4, 5))) == ABSTAINS
    assert axis_order.vote_of(FORTRAN[:0]) == ABSTAINS
    assert axis_order.vote_of(1.0) == axis_order.vote_of(np.ones(())) == FOR_C_ORDER


@pytest.mark.parametrize(
    ("votes", "expected"),
    [
        ([ABSTAINS], ()),
        ([ABSTAINS, Vote(Weight.LAYOUT, REVERSED)], REVERSED),
        ([FOR_C_ORDER, Vote(Weight.LAYOUT, REVERSED)], ()),
        ([Vote(Weight.LAYOUT, (1, 0, 2)), Vote(Weight.LAYOUT, REVERSED)], ()),
        ([FOR_C_ORDER, Vote(Weight.EARLIER, REVERSED)], REVERSED),
        ([Vote(Weight.EARLIER), Vote(Weight.EARLIER, REVERSED)], ()),
        ([Vote(Weight.EARLIER), Vote(Weight.STATE, REVERSED)], REVERSED),
    ],
)
def test_the_heaviest_votes_must_be_unanimous(votes, expected):
    assert axis_order.elected(votes * 2, "arrays") == expected


def test_states_in_different_orders_are_refused():
    with pytest.raises(ConfigError, match=r"arrays\[0\] with its axes in the orders of C and \(2,"):
        axis_order.elected([Vote(Weight.STATE, REVERSED), Vote(Weight.STATE)], "arrays[0]")
