"""The descriptions of arrays."""

import numpy as np

from paropt_hpc.averaging.arrays.specs import entries_of, lines_of, parsed, real_shapes, spec_of
from paropt_hpc.exchange.reducer import filled

ARRAYS = [np.ones((2, 3), "c8"), 1.5, np.ones((0, 4), "f2")]
FORMS = {f"[' of shape {i}']": spec_of(one, "array") for i, one in enumerate(ARRAYS)}


def test_a_complex_row_is_twice_as_long_and_an_empty_array_has_no_shape():
    assert (entries_of(FORMS), filled(real_shapes(FORMS))) == (13, [(2, 6), (1,)])


def test_lines_are_parsed_back_whatever_the_keys():
    assert parsed(lines_of(FORMS)) == {k: one._replace(library="") for k, one in FORMS.items()}


def test_zeros_have_the_form():
    assert [spec_of(one.zeros(), "zeros") for one in FORMS.values()] == list(FORMS.values())
