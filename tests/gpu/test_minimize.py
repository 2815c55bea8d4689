"""`minimize` with an objective that computes on the GPU, against the same search with NumPy."""

import numpy as np
import pytest
import torch
from networks import DEVICE, ON_GPU

from paropt_hpc import minimize

TIMES = np.linspace(0, 3, 500)
MEASURED = 1.5 * np.exp(-0.4 * TIMES) * np.cos(2 * TIMES)


def fit(library, put):
    times, measured = put(TIMES), put(MEASURED)

    def misfit(x):
        height, decay, frequency = map(float, x)
        curve = height * library.exp(-decay * times) * library.cos(frequency * times)
        return float(((curve - measured) ** 2).mean())

    return minimize(misfit, [(0, 3), (0, 2), (1, 3)], evaluations=300, seed=0)


@pytest.mark.parametrize("name", ["torch", "cupy"] if ON_GPU else ["torch"])
def test_a_closure_over_data_on_the_gpu(name):
    if name == "torch":
        found = fit(torch, lambda array: torch.tensor(array, device=DEVICE))
    else:
        import cupy

        found = fit(cupy, cupy.asarray)
    assert found.fun < 2e-3
    assert not found.failures
    np.testing.assert_allclose(found.x, fit(np, np.asarray).x, atol=1e-6)
