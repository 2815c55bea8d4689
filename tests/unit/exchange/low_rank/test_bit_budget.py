"""Which parts of a vector are matrices."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paropt_hpc.exchange.low_rank import bit_budget


@pytest.mark.parametrize(
    ("shape", "expected"),
    [
        ((768, 3072), (768, 3072)),
        ((8, 256, 512), (256, 512)),  # experts
        ((128, 64, 3, 3), (128, 576)),
        ((128, 3, 3, 64), (384, 192)),  # channels last
        ((1, 197, 768), (197, 768)),
        ((768,), (1, 768)),
        ((), (1, 1)),
        ((50_000,), (196, 256)),
    ],
)
def test_the_matrices_of_a_parameter(shape, expected):
    assert bit_budget.matrix_shape(shape) == expected


@given(st.lists(st.sampled_from([0, 1, 3, 30, 70, 20_000]), max_size=3), st.data())
def test_each_entry_of_any_region_travels_once(shape, data):
    n = math.prod(shape)
    start = data.draw(st.integers(0, n))
    stop = data.draw(st.integers(start, min(n, start + 100_000)))
    layout = bit_budget.layout_of([bit_budget.Region(7, tuple(shape), start, stop)], 1)
    counts = np.zeros(7 + stop - start + 1, int)
    for one in layout.small:
        counts[one] += 1
    for stack in layout.stacks:
        for at in stack.starts:
            assert (at - 7 + start) % stack.columns == 0
            counts[at : at + stack.rows * stack.columns] += 1
    assert counts.tolist() == [0] * 7 + [1] * (stop - start) + [0]


@pytest.mark.parametrize("nbytes", [8000, 12_345])
def test_the_code_is_the_densest_that_fits(nbytes):
    layout = bit_budget.layout_of([bit_budget.Region(0, (300, 300), 0, 90_000)], 1)
    code = bit_budget.code_for([layout], nbytes)
    assert layout.nbytes(code) <= nbytes < layout.nbytes(code._replace(kept=code.kept + 1))
