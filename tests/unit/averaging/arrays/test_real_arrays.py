"""Leaves that are None."""

import numpy as np

from paropt_hpc.averaging.arrays.pytree import structure_of
from paropt_hpc.averaging.arrays.real_arrays import RealArrays
from paropt_hpc.averaging.arrays.specs import ArraySpec


def test_a_known_leaf_counts_as_zeros_and_a_vacant_one_stays_none():
    slots = RealArrays(structure_of({"a": None, "b": None}), {"['b']": ArraySpec((2,), "float32")})
    assert (slots.vacant_keys, slots.are_plain) == (["a"], False)
    arrays = slots.arrays([None, None])
    np.testing.assert_equal(slots.results(arrays, arrays), [None, np.zeros(2)])
    assert not slots.has_new_arrays([None, np.ones(2)])
    assert slots.has_new_arrays([np.ones(2), None])
