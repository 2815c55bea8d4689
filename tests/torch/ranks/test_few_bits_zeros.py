"""``bits="auto"`` charges whole gradients what the backend would really send."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.torch import compress_gradients
from paropt_hpc.torch.compression import trial

pytestmark = pytest.mark.mpi(min_size=2)

ROWS = 8000


@pytest.fixture
def group(monkeypatch):
    """Return a function that makes a group of all ranks, each a node on a very slow link."""
    monkeypatch.setenv("PAROPT_LINK", "100Gbit")
    monkeypatch.setattr(trial, "time_link", lambda *_: (0, 1e3))
    made = []
    yield lambda backend="paropt": made.append(dist.new_group(backend=backend)) or made[-1]
    dist.barrier()
    dist.destroy_process_group(made[0])


def table():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(ROWS, 32), nn.Linear(32, 1))


def chosen_bits(model, batch_of_step=lambda step: 64):
    state, generator = compress_gradients(model), torch.Generator().manual_seed(dist.get_rank())
    for step in range(8):
        model.zero_grad()
        rows = torch.randint(ROWS, (batch_of_step(step),), generator=generator)
        model(rows).square().mean().backward()
    return state.bits


def test_an_embedding_stays_exact(group, said):
    assert chosen_bits(DistributedDataParallel(table(), process_group=group())) == 32
    assert len(said("skipping zeros leaves about")) == 1


@pytest.mark.medium
def test_gradients_that_fill_up_after_the_first_steps_are_compressed(group):
    model = DistributedDataParallel(table(), process_group=group())
    assert chosen_bits(model, lambda step: 64 if step < 4 else ROWS) == 4


@pytest.mark.medium
@pytest.mark.parametrize(("backend", "skips"), [("gloo", "1"), ("paropt", "0")])
def test_where_nothing_is_skipped_the_zeros_do_not_count(group, nodes, monkeypatch, backend, skips):
    monkeypatch.setenv("PAROPT_SKIP_ZEROS", skips)
    assert chosen_bits(DistributedDataParallel(table(), process_group=group(backend))) == 4


@pytest.mark.medium
@pytest.mark.parametrize(("batch", "bits"), [(64, 32), (ROWS, 4)])
def test_the_replicas_of_fsdp2_know_of_zeros(group, size, batch, bits):
    groups, ranks = [group(), dist.new_subgroups(1)[0]], torch.arange(size)[:, None]
    mesh = DeviceMesh.from_group(groups, "cpu", ranks, mesh_dim_names=("replicate", "shard"))
    assert chosen_bits(fully_shard(table(), mesh=mesh), lambda step: batch) == bits
