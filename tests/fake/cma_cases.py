"""Generations of CMA-ES that call each of its kernels, for comparing their implementations."""

from collections.abc import Iterator
from types import ModuleType

import numpy as np
from numpy.typing import NDArray

KERNELS = "cma_factor", "cma_sample", "cma_normals", "cma_update", "cma_diagonal_step"
KERNELS += "cma_fit_to_box", "cma_extent"
RATES = 3.0, 0.3, 0.4, 0.02, 0.05  # mu_eff, c_c, c_sigma, c_1, c_mu


def covariance_of(n: int, is_diagonal: bool) -> NDArray[np.float64]:
    """Return a random covariance matrix, or its diagonal."""
    rows = np.random.default_rng(n).standard_normal((n, n + 3))
    full = rows @ rows.T / n
    return full.diagonal().copy() if is_diagonal else (full + full.T) / 2


def weights_of(m: int) -> NDArray[np.float64]:
    """Return falling weights, which are negative for the worse half and zero for the last."""
    weights = np.log((m + 1) / 2) - np.log(np.arange(1, m + 1))
    weights[-1] = 0
    return weights / np.abs(weights).sum()


def generations(kernels: ModuleType, n: int, m: int, is_diagonal: bool) -> Iterator[NDArray]:
    """Yield the results of four generations of m samples, without and with the optional arrays."""
    rng, sigma, weights = np.random.default_rng(m), 0.4, weights_of(m)
    lower, upper = -rng.uniform(1, 5, n), rng.uniform(1, 5, n)
    c, is_wide = covariance_of(n, is_diagonal), rng.random(n) < 0.5
    mean, path, path_sigma, root = rng.uniform(-1.2, 2.2, n), np.zeros(n), np.zeros(n), c.copy()
    state = mean, path, path_sigma, c
    for has_options, max_length in (False, np.inf), (True, np.inf), (True, 0.0), (False, 0.0):
        z, x, back, lengths = rng.standard_normal((m, n)), *np.empty((2, m, n)), np.empty(m)
        wide, is_reflected = (is_wide, np.empty(m, bool)) if has_options else (None, None)
        order, scale = rng.permutation(m), np.zeros(n)
        kernels.cma_factor(c, root)
        size = kernels.cma_extent(root, mean, sigma, c, path, wide, has_options)
        kernels.cma_sample(root, mean, sigma, lower, upper, z, x, wide, is_reflected)
        kernels.cma_normals(root, mean, sigma, lower, upper, x, back, lengths)
        if not is_diagonal:
            kernels.cma_diagonal_step(z, order, weights, 0.1, c, root, scale)
        length = kernels.cma_update(
            z, order, weights, is_reflected, RATES, sigma, max_length, root, *state
        )
        scale += 1
        least = rng.uniform(0, 0.5, n) if has_options else None
        kernels.cma_fit_to_box(sigma, scale, least, (0.3, 0.5), *state, is_wide)
        for result in root, z, x, back, lengths, *state, is_wide, [size, length]:
            yield np.array(result)
