"""Matrices measured and scaled by row and column: every path equals the reference."""

import numpy as np
import pytest
from few_bits_cases import DTYPES

from paropt_hpc.kernels import backend, reference_scaling, scaling

SHAPES = [(1, 1, 1), (2, 5, 15), (3, 129, 16), (1, 300, 83)]


def outcome(shape, dtype, spoilt):
    rng, (count, m, n) = np.random.default_rng(0), shape
    values = rng.standard_normal(shape, np.float32) * 10 ** rng.uniform(-3, 3, shape).astype("f4")
    kept, added = (tuple(rng.random((count, k), np.float32) for k in (m, n)) for _ in range(2))
    residual = rng.standard_normal(shape, np.float32)
    values.flat[::7] = spoilt
    added[0].flat[::3] = 0
    with np.errstate(over="ignore"):
        gradients = [one.ravel().astype(dtype) for one in values]
    sums = scaling.magnitudes(gradients, m, n)
    scaling.accumulate(residual, kept, gradients, added)
    after = scaling.scale(values, added, gradients)
    return *sums, residual, *after, np.stack(gradients).astype(np.float32)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("spoilt", [0, np.nan, -np.inf, 1e30])
def test_all_passes_equal_the_reference(path, monkeypatch, dtype, spoilt):
    found = [outcome(shape, dtype, spoilt) for shape in SHAPES]
    monkeypatch.setattr(scaling, "_kernels", lambda: reference_scaling)
    for shape, arrays in zip(SHAPES, found, strict=True):
        for one, expected in zip(arrays, outcome(shape, dtype, spoilt), strict=True):
            np.testing.assert_array_equal(one, expected)
        assert abs(arrays[2]).max() <= reference_scaling.LIMIT, "a residual stays finite"


def test_the_formulas(path):
    gradient, residual = np.float16([1, -2, 3, -4, 5, 60000]), np.ones((1, 2, 3), np.float32)
    rows, columns = scaling.magnitudes([gradient], 2, 3)
    assert (rows.tolist(), columns.tolist()) == ([[6, 60009]], [[5, 7, 60003]])
    factors = np.float32([[1, 2]]), np.float32([[1, 0, 3]])
    scaling.accumulate(residual, factors, [gradient], factors)
    assert residual.tolist() == [[[2, 0, 12], [-6, 0, 360006]]]
    scaling.scale(residual, factors, [gradient])
    assert gradient.tolist() == [2, 0, 36, -12, 0, 65504]


@pytest.mark.skipif(backend.native_module() is None, reason="needs the native kernels")
def test_arrays_that_do_not_fit_are_refused():
    factors = np.ones((1, 2), np.float32), np.ones((1, 3), np.float32)
    for gradient in np.ones(5, np.float32), np.ones(12, np.float32)[::2], np.ones(6):
        with pytest.raises(ValueError, match="contiguous, aligned, and of the right type"):
            scaling.scale(np.ones(6, np.float32), factors, [gradient])
