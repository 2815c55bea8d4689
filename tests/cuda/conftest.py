"""Run the CUDA kernels on a GPU if there is one, and emulated on every machine."""

import os

import numpy as np
import pytest
from emulated import emulated_module

from paropt_hpc.kernels import backend, device

# Below `python tests/cuda/runtime` there is CuPy, and always a GPU for the module that nvcc builds.
WITH_CUPY = "GPU_TEST_PACKAGES" in os.environ
collect_ignore = [] if WITH_CUPY else ["libraries"]
if WITH_CUPY and not hasattr(np, "row_stack"):  # a machine's own numba-cuda may still need it
    np.row_stack = np.vstack  # noqa: NPY201

# GPUs in software repeat the emulation's cases on the code that nvcc makes.
MODULES = [pytest.param("gpu", marks=pytest.mark.slow if WITH_CUPY else ())] * bool(device.count())
MODULES += [] if WITH_CUPY else [pytest.param("emulated", marks=pytest.mark.medium)]


def pytest_itemcollected(item):
    """Allow for the build of the emulation, which any test may be the first to need."""
    item.add_marker(pytest.mark.timeout(900))


@pytest.fixture(scope="session", params=MODULES)
def module(request):
    """Return the module of CUDA kernels: the real one with a GPU, or an emulated one."""
    if request.param == "gpu":
        return device.cuda_module()
    os.environ["EMULATED_MULTIPROCESSORS"] = "1"  # so a block takes several tiles of a short array
    return emulated_module()


@pytest.fixture(autouse=True)
def uncached_backend():
    """Let every test choose its PAROPT_BACKEND."""
    backend.implementation.cache_clear()
    yield
    backend.implementation.cache_clear()


@pytest.fixture
def gpu(module, monkeypatch):
    """Make the kernels use this module; arrays go to its memory by `device.as_device`."""
    monkeypatch.delenv("PAROPT_BACKEND", raising=False)
    monkeypatch.setattr(device, "cuda_module", lambda: module)
    yield module
    module.contexts().clear()
