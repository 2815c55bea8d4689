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
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import state_placement
from paropt_hpc.kernels import device
from paropt_hpc.torch import PeriodicSync
from paropt_hpc.torch.compression import gpu
from paropt_hpc.torch.compression.chunk_reducer import ChunkReducer
from paropt_hpc.torch.compression.cuda import launch
from paropt_hpc.torch.periodic_sync import model_tensors

pytestmark = [pytest.mark.medium, pytest.mark.timeout(900)]  # it may build the emulation

SIDE_STREAM = 77


@pytest.fixture
def cuda(monkeypatch):
    stream = SimpleNamespace(cuda_stream=SIDE_STREAM)
    monkeypatch.setattr(torch.Tensor, "is_cuda", True)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: stream)
    return fake_gpu.install(monkeypatch).fake


def test_work_on_the_current_stream_of_torch_is_awaited(cuda, monkeypatch):
    tensor, seen = torch.zeros(2), []

    def wait(arrays):
        if SIDE_STREAM in {one.stream for one in arrays}:
            tensor.fill_(1)

    monkeypatch.setattr(cuda, "wait", wait)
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


class Wrapper(torch.Tensor):
    """Has a shape but no memory, as a DTensor."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, n, offset=0):
        return cls._make_wrapper_subclass(cls, (n,), strides=(1,), storage_offset=offset)

    @classmethod
    def __torch_dispatch__(cls, operation, types, args=(), kwargs=None):
        assert operation is torch.ops.aten.detach.default
        return cls(len(args[0]), args[0].storage_offset())


def specs_of(tensors):
    return device.required().Specs([(one.shape, np.dtype("f4")) for one in tensors], 0, [])


def freed(offset):
    tensor = torch.ones(4 + offset)[offset:]
    tensor.untyped_storage().resize_(0)
    return tensor


@pytest.mark.usefixtures("cuda")
@pytest.mark.parametrize("offset", [0, 8])
@pytest.mark.parametrize(
    "make", [lambda offset: Wrapper(4, offset), freed], ids=["wrapper", "freed"]
)
def test_a_tensor_without_memory_is_refused(make, offset):
    plain, tensor = torch.ones(12)[8:], make(offset)
    with pytest.raises(TypeError, match=r"without an address.*to_local\(\)"):
        device.view(tensor)
    with pytest.raises(ConfigError, match=r"arrays\[1\] must have memory.*to_local\(\)"):
        Averager(SerialCommunicator())([plain, tensor])
    with pytest.raises(TypeError, match="to_local"):
        launch.KernelPasses(tensor.device, None)._described([tensor], 0)
    assert specs_of([plain, tensor]).locate([plain, tensor], False) is None


@pytest.mark.usefixtures("cuda")
def test_empty_tensors_and_slices_are_taken():
    tensors = [torch.ones(0), torch.ones(12)[8:], torch.ones(4)[4:]]
    assert [device.view(one).size for one in tensors] == [0, 4, 0]
    device.required().pack(specs_of(tensors).locate(tensors, True), vector := torch.zeros(4))
    assert vector.tolist() == [1] * 4


def test_a_wrapper_on_the_cpu_gets_the_same_remedy():
    with pytest.raises(TypeError, match="to_local"):
        Averager(SerialCommunicator())(Wrapper(4))


def test_periodic_sync_refuses_to_train_a_wrapper():
    model = torch.nn.ParameterList([torch.nn.Parameter(Wrapper(4))])
    with pytest.raises(ConfigError, match="got a Wrapper without an address"):
        model_tensors.Replica(model, [], None)


@pytest.mark.usefixtures("cuda")
def test_a_capture_by_pytorch_is_refused(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
    with pytest.raises(ConfigError, match="outside a CUDA graph"):
        Averager(SerialCommunicator())(torch.ones(3))
    sync = SimpleNamespace(_replica=SimpleNamespace(params=[torch.ones(3)]))
    with pytest.raises(ConfigError, match="outside a CUDA graph"):
        PeriodicSync.step(sync)
    reducer = SimpleNamespace(bits=4, device=torch.device("cuda", 0))
    with pytest.raises(ConfigError, match="a CUDA graph is capturing"):
        ChunkReducer.begin_step(reducer)
