"""The native calls of low-rank plus Top-k, and their linear algebra, equal their reference."""

import functools

import numpy as np
import pytest
from few_bits_cases import DTYPES
from top_k_ranks import MODELS, assert_same_bits, layout_of, training

from paropt_hpc.exchange.low_rank import bit_budget
from paropt_hpc.exchange.low_rank.codec import Codec
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.kernels import backend, subspace

native = backend.native_module()
pytestmark = [
    pytest.mark.skipif(native is None, reason="needs the native kernels"),
    pytest.mark.sanitized,
]


@pytest.fixture(autouse=True)
def _threads_for_small_arrays():
    before = native.entries_per_thread()
    native.set_entries_per_thread(64)
    yield
    native.set_entries_per_thread(before)


@pytest.mark.parametrize(("m", "k", "n"), [(1, 1, 1), (3, 0, 2), (13, 129, 61), (70, 300, 531)])
@pytest.mark.parametrize("orders", ["CC", "CF", "FC", "FF"])
def test_products_and_sums(path, m, k, n, orders):
    rng = np.random.default_rng(0)
    a, b = (
        rng.standard_normal(shape).astype("f4", order)
        for shape, order in zip([(m, k), (k, n)], orders, strict=True)
    )
    expected = subspace.product(a[None], b[None])[0]
    assert_same_bits(subspace.product(a, b), expected)
    assert_same_bits(subspace.product(b.T, a.T), expected.T)
    assert_same_bits(subspace.total(a), subspace.total(a[None])[0])
    np.testing.assert_allclose(expected, a @ b, atol=1e-3)
    np.testing.assert_allclose(subspace.total(a), a.sum(1, keepdims=True), atol=1e-3)


@pytest.mark.parametrize("shape", [(0, 5), (1, 1), (7, 7), (12, 211)])
@pytest.mark.parametrize("scale", [0, 1e-30, 1, 1e30])
def test_a_basis_is_orthonormal_for_any_rows(path, shape, scale):
    rows = np.float32(scale * np.random.default_rng(0).standard_normal(shape))
    rows[2:4] = rows[:1]
    basis, norms = subspace.orthonormalize(rows)
    for found, expected in zip((basis, norms), subspace.orthonormalize(rows[None]), strict=True):
        assert_same_bits(found, expected[0])
    np.testing.assert_allclose(basis @ basis.T, np.eye(len(rows)), atol=1e-6)
    np.testing.assert_allclose(np.triu(rows @ basis.T), np.diagflat(norms), atol=1e-5 * scale)


@functools.cache
def by_arrays(model, *case):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Codec, "fastest", lambda self: self)
        return training(MODELS[model], *case)


@pytest.mark.medium
@pytest.mark.parametrize(
    "case",
    [
        *(("odd", 2, dtype, True) for dtype in DTYPES),
        ("odd", 3, np.float32, True),
        ("odd", 4, np.float32, False),
        ("many", 2, np.float32, False),
        ("vectors", 3, np.float32, True),
        pytest.param(("wide", 3, np.float32, True), marks=pytest.mark.slow),
    ],
)
@pytest.mark.filterwarnings("ignore:invalid value", "ignore:overflow")
def test_all_calls_equal_the_array_code(path, case):
    for found, expected in zip(training(MODELS[case[0]], *case[1:]), by_arrays(*case), strict=True):
        assert_same_bits(found, expected)


@pytest.mark.filterwarnings("ignore:invalid value", "ignore:overflow")
def test_owners_on_the_default_path_equal_the_array_code():
    test_all_calls_equal_the_array_code(None, ("odd", 3, np.float32, True))


def test_arrays_that_do_not_fit_are_refused():
    codec, ones = Codec(Operations(), layout_of([(32, 32)], 1)).fastest(), np.ones(2048, "f4")
    for gradient in [ones[:1023]], [ones[:512], ones[512:]], [ones[::2]], [np.ones(1024)], []:
        with pytest.raises(ValueError, match=r"within one piece|of the right type"):
            codec.project(gradient)
    with pytest.raises(ValueError, match="all records of a stream, or none"):
        codec.format([[0, 0]] * 3 + [[0, 2]], bit_budget.DENSE)
    form = codec.format([[0, 0]] * 3 + [[0, 1]], bit_budget.DENSE)
    with pytest.raises(ValueError, match="right type and length"):
        codec.pack(form, None, np.zeros(form.sizes[0] - 1, np.uint8))
    with pytest.raises(ValueError, match="lack a stream"):
        codec.decode((form, np.zeros(form.sizes[0], np.uint8)), None, 2, 0.1, [ones])
