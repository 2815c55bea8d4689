"""Tensors as arrays on a GPU: PyTorch's own interface, on memory of the fake GPU."""

from types import SimpleNamespace

import fake_gpu
import numpy as np
import pytest
import torch

from paropt_hpc import Averager
from paropt_hpc.averaging.arrays import leaves
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.comm.gpu.staging import Staging
from paropt_hpc.exchange import state_placement
from paropt_hpc.kernels import device
from paropt_hpc.torch.compression import gpu

SIDE_STREAM = 77


@pytest.fixture
def cuda(monkeypatch):
    stream = SimpleNamespace(cuda_stream=SIDE_STREAM)
    monkeypatch.setattr(torch.Tensor, "is_cuda", True)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: stream)
    return fake_gpu.install(monkeypatch).fake


def test_work_on_the_current_stream_of_torch_is_awaited(cuda):
    tensor, computed, seen = torch.zeros(2), np.ones(2, np.float32), []
    cuda.begin_copy(tensor.data_ptr(), computed.ctypes.data, computed.nbytes, SIDE_STREAM)
    Staging().run(device.view(tensor), None, seen.extend)
    assert seen == [1, 1]


def test_a_parameter_is_an_array(cuda):
    param = torch.nn.Parameter(torch.ones(2))
    assert device.is_device(param)
    device.divide(param, 4)
    assert device.as_host(param).tolist() == [0.25, 0.25]


@pytest.mark.usefixtures("cuda")
@pytest.mark.parametrize(("state", "warnings"), [("", 1), ("0", 0)])
def test_a_build_without_kernels_warns_once(monkeypatch, caplog, state, warnings):
    monkeypatch.setattr(device, "cuda_module", lambda: None)
    monkeypatch.setenv("PAROPT_GPU_STATE", state)
    state_placement._warn_once.cache_clear()
    Averager(SerialCommunicator())(np.ones(3))
    assert not caplog.text
    monkeypatch.setattr(torch.Tensor, "is_cpu", False)
    monkeypatch.setattr(leaves, "host_array", lambda tensor, _: tensor.numpy())
    for options in {}, {"method": "quantized"}:
        tensor = torch.ones(3)
        assert Averager(SerialCommunicator(), **options)(tensor, out=tensor).tolist() == [1] * 3
    assert caplog.text.count("copied through the host") == warnings
    assert caplog.text.count("PAROPT_BUILD_CUDA=1") == warnings


def test_nvrtc_replaces_kernels_that_were_built_for_another_gpu(monkeypatch):
    def check(kernels, device):
        if kernels in broken:
            raise RuntimeError(f"{kernels} has no kernel image")

    monkeypatch.setattr(gpu, "cuda_module", lambda: "built")
    monkeypatch.setattr(gpu, "Nvrtc", lambda major: SimpleNamespace(version="12.8"))
    monkeypatch.setattr(gpu, "DriverKernels", lambda *_: "compiled")
    monkeypatch.setattr(gpu, "KernelPasses", lambda device, kernels: kernels)
    monkeypatch.setattr(gpu, "check_kernels", check)
    choose, broken = gpu.checked_kernels.__wrapped__, []
    for expected in "built", "compiled":
        assert choose(torch.device("cpu"))[0] == expected
        broken.append(expected)
    with pytest.raises(RuntimeError, match=r"compiled has no .* built has no"):
        choose(torch.device("cpu"))
