"""PyTorch's kinds of parallelism give the same model as one process on the whole batch."""

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleGPipe
from torch.distributed.tensor import Shard, distribute_tensor
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    parallelize_module,
)
from torch.nn.parallel import DistributedDataParallel

STEPS = 3
SAMPLES = 4  # of each rank


def perceptron():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 24), nn.Tanh(), nn.Linear(24, 8)).double()


def samples(step, size):
    generator = torch.Generator().manual_seed(step)
    return torch.randn(SAMPLES * size, 16, generator=generator, dtype=torch.float64)


def own(batch, rank):
    return batch[SAMPLES * rank : SAMPLES * (rank + 1)]


def train(model, optimizer, batches):
    for batch in batches:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()


@pytest.fixture
def expected(size):
    """The parameters after training in one process."""
    model = perceptron()
    train(model, sgd(model), [samples(step, size) for step in range(STEPS)])
    return [param.detach() for param in model.parameters()]


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def whole(model):
    return [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]


def check(model, expected):
    for found, param in zip(whole(model), expected, strict=True):
        torch.testing.assert_close(found.detach(), param, rtol=0, atol=1e-12)


@pytest.mark.parametrize("view", [False, True])
def test_ddp(rank, size, expected, view):
    model = DistributedDataParallel(perceptron(), gradient_as_bucket_view=view)
    train(model, sgd(model), [own(samples(step, size), rank) for step in range(STEPS)])
    check(model, expected)


def test_ddp_with_several_buckets_and_no_sync(rank, size):
    """Gradients of two steps are added up before they are sent."""
    model = DistributedDataParallel(perceptron(), bucket_cap_mb=0.001)
    with model.no_sync():
        model(own(samples(0, size), rank)).square().mean().backward()
    model(own(samples(1, size), rank)).square().mean().backward()
    single = perceptron()
    for step in range(2):
        single(samples(step, size)).square().mean().backward()
    for found, param in zip(model.parameters(), single.parameters(), strict=True):
        torch.testing.assert_close(found.grad, param.grad, rtol=0, atol=1e-12)


def test_ddp_with_sparse_gradients(rank, size):
    def make():
        torch.manual_seed(0)
        return nn.EmbeddingBag(10, 3, sparse=True, mode="sum").double()

    rows = torch.arange(2 * size).remainder(5).view(size, 2)
    model, single = DistributedDataParallel(make()), make()
    model(rows[rank : rank + 1]).sum().backward()
    single(rows).sum().backward()
    torch.testing.assert_close(
        model.module.weight.grad.to_dense(), single.weight.grad.to_dense() / size
    )


def test_power_sgd_calls_collectives_from_callbacks(rank, size):
    model = DistributedDataParallel(perceptron().float(), bucket_cap_mb=0.001)
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=8, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    train(model, sgd(model), [own(samples(step, size), rank).float() for step in range(5)])
    for param in model.parameters():
        first = param.detach().clone()
        dist.broadcast(first, 0)
        torch.testing.assert_close(param.detach(), first, rtol=0, atol=0)


def test_zero_redundancy_optimizer(rank, size, expected):
    model = DistributedDataParallel(perceptron())
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1, momentum=0.9)
    train(model, optimizer, [own(samples(step, size), rank) for step in range(STEPS)])
    check(model, expected)


def sharded(mesh):
    model = perceptron()
    for layer in (model[0], model[2]):
        fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def test_fsdp2(rank, size, expected):
    model = sharded(init_device_mesh("cpu", (size,)))
    train(model, sgd(model), [own(samples(step, size), rank) for step in range(STEPS)])
    check(model, expected)


@pytest.mark.medium
def test_hybrid_sharding(rank, size, expected):
    """Replicas of a sharded model: 2 x 2 on four ranks, replicas only on an odd number."""
    shards = 2 if size % 2 == 0 else 1
    mesh = init_device_mesh("cpu", (size // shards, shards), mesh_dim_names=("copy", "shard"))
    model = sharded(mesh)
    train(model, sgd(model), [own(samples(step, size), rank) for step in range(STEPS)])
    check(model, expected)


@pytest.mark.medium
def test_tensor_parallel(size, expected):
    mesh = init_device_mesh("cpu", (size,))
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    model = parallelize_module(perceptron(), mesh, plan)
    train(model, sgd(model), [samples(step, size) for step in range(STEPS)])
    check(model, expected)


def test_distributed_tensors(size):
    mesh = init_device_mesh("cpu", (size,))
    torch.manual_seed(0)
    tensor = torch.randn(2 * size + 1, 3 * size - 1)
    rows = distribute_tensor(tensor, mesh, [Shard(0)])
    columns = rows.redistribute(mesh, [Shard(1)])
    assert torch.equal(columns.full_tensor(), tensor)
    torch.testing.assert_close((rows @ columns.T).full_tensor(), tensor @ tensor.T)


@pytest.mark.parametrize("schedule", [Schedule1F1B, ScheduleGPipe])
def test_pipeline(rank, size, schedule):
    torch.manual_seed(0)
    layers = [nn.Linear(16, 16).double() for _ in range(size)]
    batch, target = samples(0, 4), samples(1, 4)
    stage = PipelineStage(layers[rank], rank, size, torch.device("cpu"))
    steps = schedule(stage, n_microbatches=4, loss_fn=nn.functional.mse_loss)
    for _ in range(2):
        layers[rank].zero_grad()
        last = {"target": target} if rank == size - 1 else {}
        steps.step(*([batch] if rank == 0 else []), **last)
    found = layers[rank].weight.grad.clone()
    for layer in layers:
        layer.zero_grad()
    nn.functional.mse_loss(nn.Sequential(*layers)(batch), target).backward()
    torch.testing.assert_close(found, layers[rank].weight.grad, rtol=0, atol=1e-12)


@pytest.mark.medium
@pytest.mark.parametrize("later", [False, True])
def test_checkpoint(rank, size, folder, later):
    model = sharded(init_device_mesh("cpu", (size,)))
    optimizer = sgd(model)
    batches = [own(samples(step, size), rank) for step in range(2 * STEPS)]
    train(model, optimizer, batches[:STEPS])
    saved = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    if later:
        dcp.async_save(saved, checkpoint_id=folder).result()
    else:
        dcp.save(saved, checkpoint_id=folder)
    train(model, optimizer, batches[STEPS:])
    expected = whole(model)

    resumed = sharded(init_device_mesh("cpu", (size,)))
    optimizer = sgd(resumed)
    state = dict(zip(("model", "optimizer"), get_state_dict(resumed, optimizer), strict=True))
    dcp.load(state, checkpoint_id=folder)
    set_state_dict(
        resumed,
        optimizer,
        model_state_dict=state["model"],
        optim_state_dict=state["optimizer"],
    )
    train(resumed, optimizer, batches[STEPS:])
    check(resumed, expected)
