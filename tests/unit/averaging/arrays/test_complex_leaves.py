"""Complex arrays as pairs of floats."""

import numpy as np

from paropt_hpc.averaging.arrays.leaves import as_pairs, from_pairs


def test_pairs_are_a_view_even_of_a_strided_array():
    array = np.array([1 + 2j, 0, 3 + 4j], "c8")[::2]
    pairs = as_pairs(array, "array")
    assert pairs.tolist() == [[1, 2], [3, 4]]
    pairs *= 2
    assert array.tolist() == from_pairs(pairs.copy(), array).tolist() == [2 + 4j, 6 + 8j]


def test_those_of_a_number_cannot_be_written():
    pairs = as_pairs(1 + 2j, "number")
    assert not pairs.flags.writeable
    assert repr(from_pairs(pairs.copy(), 0j)) == "(1+2j)"
