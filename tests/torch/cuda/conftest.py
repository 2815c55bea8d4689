"""These tests run what NVRTC makes of our kernels, on the PTX interpreter."""

import emulated_gpu
import pytest
import torch
from emulated import emulated_driver

from paropt_hpc.kernels.gpu.driver import DriverKernels
from paropt_hpc.kernels.nvrtc import Nvrtc
from paropt_hpc.torch.compression import gpu


def pytest_itemcollected(item):
    for mark in pytest.mark.medium, pytest.mark.timeout(1800):
        item.add_marker(mark)


@pytest.fixture(autouse=True)
def driver(monkeypatch):
    yield emulated_gpu.install(monkeypatch, emulated_driver())[0]
    gpu.checked_kernels.cache_clear()


@pytest.fixture
def ops(driver):
    """The operations of Top-k, without the check at the start."""
    device, kernels = torch.device("cpu"), DriverKernels(Nvrtc(emulated_gpu.CUDA), 0)
    return gpu.operations_for(device, gpu.KernelPasses(device, kernels))
