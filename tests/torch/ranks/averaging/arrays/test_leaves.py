"""`Averager` and the sparse all-reduce with PyTorch's tensors and modules."""

import io

import pytest
import torch
from torch import nn

from paropt_hpc import Averager
from paropt_hpc.averaging.arrays import leaves
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import sparse_allreduce
from paropt_hpc.kernels import message


@pytest.fixture
def mpi():
    from mpi4py import MPI

    torch.manual_seed(MPI.COMM_WORLD.rank)
    return MPI.COMM_WORLD


def test_tensors_keep_their_dtypes(mpi):
    def tree(x):
        matrix = x * torch.arange(6.0).view(2, 3)
        return {"a": nn.Parameter(matrix), "b": (matrix.T.bfloat16(), matrix.sum().double())}

    average, own = Averager(mpi), tree(2 * mpi.rank)
    torch.testing.assert_close(average(own), tree(mpi.size - 1))
    torch.testing.assert_close(own, tree(2 * mpi.rank))
    average(own, out=own)
    torch.testing.assert_close(own, tree(mpi.size - 1))


@pytest.mark.parametrize(
    "options",
    [{"density": 0.1}, {"bits": 2}, {"bits": 1}, {"topology": "ring", "bits": 4}],
    ids=str,
)
def test_the_state_survives_a_plain_load(mpi, options):
    saved, resumed, steps = (
        Averager(mpi, **options),
        Averager(mpi, **options),
        torch.randn(3, 70, 70),
    )
    saved(steps[0])
    torch.save(saved.state_dict(), file := io.BytesIO())
    resumed.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert all(torch.equal(saved(x), resumed(x)) for x in steps[1:])


def test_gossip_of_a_module_ends_with_the_mean_of_its_buffers(mpi):
    model = nn.Sequential(nn.Linear(64, 96), nn.ReLU(), nn.BatchNorm1d(96))
    model(torch.randn(8, 64))
    means = [mpi.allreduce(one.double()) / mpi.size for one in model.state_dict().values()]
    gossip = Averager(mpi, topology="ring", bits=4, overlap=True)
    for wrong, text in (model, "out=model"), (model.state_dict(), "pass a PyTorch module"):
        with pytest.raises(ConfigError, match=text):
            gossip(wrong)
    assert gossip.finish(gossip(model, out=model), out=model) is model
    torch.testing.assert_close(
        [one.float() for one in model.state_dict().values()], [one.float() for one in means]
    )


def test_buffers_are_averaged_after_gradients_too(mpi):
    average, model = Averager(mpi), nn.BatchNorm1d(3)
    average(torch.ones(5))
    model.running_mean += 2 * mpi.rank
    assert average.finish(model, out=model).running_mean.tolist() == 3 * [mpi.size - 1]


@pytest.mark.parametrize("method", [None, "quantized", "topk"])
def test_the_refusal_of_a_module_names_a_call_that_works(mpi, method):
    model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8))
    with pytest.raises(ConfigError, match=r"average\(params, out=params\) with params = list"):
        Averager(mpi, method=method)(model, out=model)
    mean = mpi.allreduce(model[0].weight.detach()) / mpi.size
    params = list(model.parameters())
    Averager(mpi, method=method)(params, out=params)
    torch.testing.assert_close(model[0].weight.detach(), mean)


def test_the_sparse_sum_takes_the_result_of_topk(mpi):
    values, indices = torch.randn(50, requires_grad=True).topk(7)
    sparse_allreduce(mpi, message.encode(indices, values, 50), total := torch.empty(5, 10))
    own = torch.zeros(50).scatter(0, indices, values.detach())
    torch.testing.assert_close(total.view(-1), mpi.allreduce(own))


@pytest.mark.parametrize("options", [{}, {"density": 0.01}, {"bits": 4}], ids=str)
def test_large_tensors_are_used_where_they_are(mpi, options):
    average, flat = Averager(mpi, **options), Averager(mpi, **options)
    own = [nn.Parameter(torch.randn(69888)), torch.randn(256), torch.randn(50000)]
    for out in None, [torch.empty_like(one) for one in own], own:
        expected = flat(torch.cat(own))
        assert torch.equal(torch.cat(average(own, out=out)), expected)
    assert not average._engine.packing.room.cache_info().currsize


def test_a_strided_tensor_of_another_device_passes_through_the_host():
    tensor, part = torch.arange(6.0).view(2, 3).T, torch.empty(3, 2).numpy()
    leaves.read(tensor, part)
    leaves.write(2 * part, tensor)
    assert tensor.tolist() == [[0, 6], [2, 8], [4, 10]]


def test_the_refusal_of_a_variable_of_keras_names_its_weights(mpi):
    variable = type("Variable", (), {"assign": None, "numpy": None})()
    with pytest.raises(ConfigError, match="get_weights"):
        Averager(mpi)([variable])
