"""Run the CUDA kernels on a GPU if there is one, and emulated on every machine: once with the block
size that ships, once with a small one."""

import os
from pathlib import Path

import pytest
from emulated import emulated_module

from paropt_hpc.kernels import backend, device

# Below `python tests/cuda/runtime` there is CuPy, and always a GPU for the module that nvcc builds.
WITH_CUPY = "GPU_TEST_PACKAGES" in os.environ
collect_ignore = [] if WITH_CUPY else ["libraries"]

# Threads of a block, and multiprocessors, which set the number of blocks.
EMULATED = [pytest.param(sizes, marks=pytest.mark.slow) for sizes in [(256, 1), (64, 3)]]
# Without a GPU these cases only skip. `make test-cuda` says so; the quick tests leave them out.
REAL = pytest.param("gpu", marks=() if device.count() else pytest.mark.slow)


def pytest_itemcollected(item):
    """Allow for the build of the emulation, which any test may be the first to need."""
    item.add_marker(pytest.mark.timeout(900))
    if item.path.parent == Path(__file__).parent:
        item.add_marker(pytest.mark.full)


@pytest.fixture(scope="session", params=[REAL] if WITH_CUPY else [REAL, *EMULATED], ids=str)
def module(request):
    """Return the module of CUDA kernels: the real one with a GPU, or an emulated one."""
    if request.param == "gpu":
        if device.count() == 0:
            pytest.skip("no GPU can be used here")
        return device.cuda_module()
    block, multiprocessors = request.param
    os.environ["EMULATED_MULTIPROCESSORS"] = str(multiprocessors)
    return emulated_module(block)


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
    device._workspaces.kept.clear()
    yield module
    device._workspaces.kept.clear()
