"""The GPU branch of the hooks, whose emulated kernels work on tensors of the host."""

import contextlib
import math
import sys
from functools import partial
from types import SimpleNamespace

import fake_gpu
import numpy as np
import pytest
import torch
import torch.distributed as dist

from paropt_hpc.compress import Quantize, RandomK, TopK
from paropt_hpc.exchange import Sparse
from paropt_hpc.exchange.topk import sender
from paropt_hpc.kernels import device
from paropt_hpc.kernels.gpu import creation
from paropt_hpc.torch.connection import connect
from paropt_hpc.torch.gloo import GlooCommunicator
from paropt_hpc.torch.hooks import parameter_groups, tensor_views

pytestmark = [pytest.mark.medium, pytest.mark.timeout(900)]  # it may build the emulation


WITH_MOMENTUM = partial(TopK, 0.01, momentum=0.5)


@pytest.mark.parametrize("version", [13, 14])
def test_another_compressor_gets_cupy_on_the_device_and_stream_of_the_bucket(monkeypatch, version):
    cupy, entered = fake_gpu.install(monkeypatch), []

    @contextlib.contextmanager
    def using(number):
        entered.append(number)
        yield
        entered.pop()

    cupy.cuda.Device, cupy.cuda.Stream = using, SimpleNamespace()
    if version == 13:
        cupy.cuda.ExternalStream = using
    else:
        cupy.cuda.Stream.from_external = lambda stream: using(stream.__cuda_stream__()[1])
    streams = {torch.device("cuda:1"): SimpleNamespace(cuda_stream=77)}
    monkeypatch.setattr(torch.cuda, "current_stream", streams.get)
    interface = cupy.zeros(3, "f4").__cuda_array_interface__
    bucket = SimpleNamespace(
        is_cpu=False, device=torch.device("cuda:1"), __cuda_array_interface__=interface
    )
    views = tensor_views.views_for(RandomK(0.1))
    with views.working_on(bucket):
        assert entered == [1, 77]
        assert isinstance(views.of(bucket), cupy.ndarray)


def three_steps(comm, entries, scheme, make):
    """Return the last mean; the step before it is rolled back."""
    generator = torch.Generator().manual_seed(comm.rank)
    gradients = torch.randn(3, entries, generator=generator).bfloat16()
    one = parameter_groups.Part(Sparse(comm, make(), scheme), {"w": gradients[0]})
    one.take_over({}, {"w": {"residual": torch.ones(entries)}})
    with one.on_stream():
        assert one.average([gradients[0]])
        one.back_up()
        assert one.average([gradients[1]])
        assert not one.average([gradients[1] * math.inf])
        one.roll_back()
        assert one.average([gradients[2]])
    return gradients[2]


def on_the_gpu(_, tensor):
    return device.vector(fake_gpu.ndarray(tensor.numpy()))


def as_tensor(array, device):
    return torch.from_numpy(fake_gpu.on_host(array.pointer, array.shape, array.dtype))


@pytest.mark.parametrize(
    ("entries", "scheme", "make"),
    [
        (100, "auto", WITH_MOMENTUM),
        *((5000, scheme, WITH_MOMENTUM) for scheme in ("auto", "split", "dense")),
        (5000, "auto", partial(TopK, 0.01)),
        (5000, "auto", partial(TopK, 0.01, values="int8", overshoot=1.5)),
        (5000, "auto", partial(TopK, 0.04, bits=2)),
        (5000, "auto", partial(Quantize, "int8")),
    ],
)
def test_a_part_gives_the_bits_of_the_host(monkeypatch, folder, rank, size, entries, scheme, make):
    mpi, gloo = connect().comm, GlooCommunicator(dist.FileStore(f"{folder}/store"), rank, size, 60)
    expected = three_steps(mpi, entries, scheme, make)
    fake_gpu.install(monkeypatch)
    monkeypatch.setitem(sys.modules, "cupy", None)
    monkeypatch.setattr(tensor_views.Views, "of", on_the_gpu)
    monkeypatch.setattr(torch, "as_tensor", as_tensor)
    monkeypatch.setattr(tensor_views.Views, "working_on", lambda *_: device.step(None))
    with mpi.split(0) as private:
        assert torch.equal(three_steps(private, entries, scheme, make), expected)
        assert torch.equal(three_steps(gloo, entries, scheme, make), expected)


@pytest.mark.parametrize("per_node", [1, pytest.param(2, marks=pytest.mark.mpi(min_size=3))])
@pytest.mark.parametrize("max_gathering", [4, 1])
def test_top_k_over_gloo_stays_on_the_gpu(monkeypatch, folder, rank, size, per_node, max_gathering):
    monkeypatch.setenv("GROUP_RANK", str(rank // per_node))
    monkeypatch.setattr(sender, "MAX_GATHERING_NODES", max_gathering)
    fake_gpu.install(monkeypatch)
    gloo = GlooCommunicator(dist.FileStore(f"{folder}/store"), rank, size, 60)
    here, there = (Sparse(gloo, TopK(0.04, bits=2), hierarchical=True) for _ in range(2))
    here.start(5000, np.dtype("f4"))
    there.start(5000, np.dtype("f4"), creation)
    for gradient in np.random.default_rng(rank).standard_normal((2, 5000), np.float32):
        there.finish(moved := device.as_device(gradient))
        here.finish(gradient)
        assert device.as_host(moved).tobytes() == gradient.tobytes()
    assert device.is_device(there.compressor.residual)
