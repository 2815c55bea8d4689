"""The kernels of CMA-ES equal their reference in every bit, and the tutorial's formulas."""

import cma_cases
import numpy as np
import pytest
from cma_cases import RATES, covariance_of, weights_of

from paropt_hpc.kernels import backend, reference

pytestmark = pytest.mark.sanitized


def root_of(covariance):
    backend.implementation().cma_factor(covariance, root := np.full_like(covariance, np.nan))
    return root


def as_matrix(array):
    return np.diag(array) if array.ndim == 1 else array


@pytest.mark.parametrize("is_diagonal", [False, True])
@pytest.mark.parametrize(("n", "m"), [(1, 4), (2, 9), (7, 33), (9, 34), (33, 65), (75, 12)])
def test_generations_have_the_bits_of_the_reference(path, n, m, is_diagonal):
    found = cma_cases.generations(backend.implementation(), n, m, is_diagonal)
    for one, other in zip(found, cma_cases.generations(reference, n, m, is_diagonal), strict=True):
        assert np.isfinite(one).all()
        assert one.tobytes() == other.tobytes()


@pytest.mark.parametrize("is_diagonal", [False, True])
def test_samples_are_reflected_and_lead_back_to_their_normal_vectors(path, is_diagonal):
    kernels, n, m, c = backend.implementation(), 5, 40, covariance_of(5, is_diagonal)
    drawn = 0.5 * np.random.default_rng(0).standard_normal((m, n))
    mean, z, x, is_reflected = np.full(n, 0.2), drawn.copy(), np.empty((m, n)), np.empty(m, bool)
    about = root_of(c), mean, 0.2, np.full(n, -1.0), np.full(n, 3.0)
    kernels.cma_sample(*about, z, x, np.ones(n, bool), is_reflected)
    samples = mean + 0.2 * drawn @ np.linalg.cholesky(as_matrix(c)).T
    np.testing.assert_allclose(x, 4 * np.abs(samples) - 1)
    assert is_reflected.tolist() == (samples < 0).any(axis=1).tolist() != [False] * m
    assert (z != drawn).any(axis=1).tolist() == is_reflected.tolist()
    kernels.cma_normals(*about, x, back := np.empty((m, n)), np.empty(m))
    np.testing.assert_allclose(back, z, atol=1e-12)


@pytest.mark.parametrize("is_diagonal", [False, True])
def test_the_update_is_that_of_the_tutorial(path, is_diagonal):
    n, m, rng, (mu_eff, c_c, c_sigma, c_1, c_mu) = 6, 50, np.random.default_rng(0), RATES
    c, w, order = covariance_of(n, is_diagonal), weights_of(m), rng.permutation(m)
    z, before = rng.standard_normal((m, n)), rng.random((3, n))
    state = [*before.copy(), c.copy()]
    length = backend.implementation().cma_update(
        z, order, w, None, RATES, 0.3, np.inf, root_of(c), *state
    )
    z, best = z[order], np.maximum(w, 0)
    y = z @ np.linalg.cholesky(as_matrix(c)).T
    p_c = (1 - c_c) * before[1] + np.sqrt(c_c * (2 - c_c) * mu_eff) * best @ y
    p_sigma = (1 - c_sigma) * before[2] + np.sqrt(c_sigma * (2 - c_sigma) * mu_eff) * best @ z
    active = np.where(w < 0, w * n / (z * z).sum(axis=1), w)
    new = (1 - c_1 - c_mu * w.sum()) * as_matrix(c) + c_1 * np.outer(p_c, p_c)
    new += c_mu * (y.T * active) @ y
    expected = before[0] + 0.3 * best @ y, p_c, p_sigma, new.diagonal() if is_diagonal else new
    for found, wanted in zip(state, expected, strict=True):
        np.testing.assert_allclose(found, wanted)
    assert length == pytest.approx(np.linalg.norm(p_sigma))


@pytest.mark.parametrize(
    ("covariance", "of_correlations", "expected"),
    [
        ([4.0, 1.0], False, 0.2),
        ([4.0, -1.0], False, np.nan),
        ([4.0, 1e-16], False, np.nan),
        ([4.0, 1e-16], True, 0.2),
        ([4.0, 1e-40], True, np.nan),  # no step changes the mean
        ([[1.0, 2.0], [2.0, 1.0]], True, np.nan),
        ([[np.nan, 0.0], [0.0, 1.0]], False, np.nan),
    ],
)
def test_a_collapsed_distribution_has_no_extent(path, covariance, of_correlations, expected):
    c, mean = np.array(covariance), np.full(2, 0.5)
    root = root_of(c)
    assert np.isfinite(root).all()
    size = backend.implementation().cma_extent(root, mean, 0.1, c, mean, None, of_correlations)
    np.testing.assert_equal(size, expected)


@pytest.mark.parametrize(("order", "columns"), [([0, 3], 2), ([0, -1], 2), ([0, 1], 3)])
def test_the_native_update_refuses_what_lies_outside_its_arrays(order, columns):
    ranking = np.zeros((3, columns)), np.array(order), np.ones(2), None
    with pytest.raises(ValueError, match=r"out of range|matching shapes"):
        backend.native_module().cma_update(*ranking, RATES, 0.1, 1.0, *np.ones((5, 2)))
