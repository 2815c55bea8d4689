"""The GPU branch of the hooks, with stand-ins for CuPy and for torch's streams."""

import contextlib
import math
from types import SimpleNamespace

import fake_gpu
import pytest
import torch
import torch.distributed as dist

from paropt_hpc.compress import TopK
from paropt_hpc.exchange import Sparse
from paropt_hpc.torch.connection import connect
from paropt_hpc.torch.gloo import GlooCommunicator
from paropt_hpc.torch.hooks import parameter_groups

pytestmark = [pytest.mark.medium, pytest.mark.timeout(900)]  # it may build the emulation


@pytest.mark.parametrize("version", [13, 14])
def test_kernels_run_on_the_device_and_stream_of_the_bucket(monkeypatch, version):
    cuda, entered = fake_gpu.install(monkeypatch).cuda, []

    @contextlib.contextmanager
    def using(number):
        entered.append(number)
        yield
        entered.pop()

    cuda.Device, cuda.Stream = using, SimpleNamespace()
    if version == 13:
        cuda.ExternalStream = using
    else:
        cuda.Stream.from_external = lambda stream: using(stream.__cuda_stream__()[1])
    streams = {torch.device("cuda:1"): SimpleNamespace(cuda_stream=77)}
    monkeypatch.setattr(torch.cuda, "current_stream", streams.get)
    with parameter_groups.working_on(torch.device("cuda:1")):
        assert entered == [1, 77]


def three_steps(comm, entries, scheme):
    """Return the last mean; the step before it is rolled back."""
    generator = torch.Generator().manual_seed(comm.rank)
    gradients = torch.randn(3, entries, generator=generator).bfloat16()
    one = parameter_groups.Part(Sparse(comm, TopK(0.01, momentum=0.5), scheme), {"w": gradients[0]})
    one.take_over({}, {"w": {"residual": torch.ones(entries)}})
    assert one.average([gradients[0]])
    one.back_up()
    assert one.average([gradients[1]])
    assert not one.average([gradients[1] * math.inf])
    one.roll_back()
    assert one.average([gradients[2]])
    return gradients[2]


@pytest.mark.parametrize(
    ("entries", "scheme"), [(100, "auto"), (5000, "auto"), (5000, "split"), (5000, "dense")]
)
def test_a_part_gives_the_bits_of_the_host(monkeypatch, folder, rank, size, entries, scheme):
    mpi, gloo = connect().comm, GlooCommunicator(dist.FileStore(f"{folder}/store"), rank, size, 60)
    expected = three_steps(mpi, entries, scheme)
    fake_gpu.install(monkeypatch)
    monkeypatch.setattr(
        parameter_groups, "as_array", lambda tensor: fake_gpu.ndarray(tensor.numpy())
    )
    monkeypatch.setattr(torch, "as_tensor", lambda array, device: torch.from_numpy(array._host))
    with mpi.split(0) as private:
        assert torch.equal(three_steps(private, entries, scheme), expected)
    assert torch.equal(three_steps(gloo, entries, scheme), expected)
