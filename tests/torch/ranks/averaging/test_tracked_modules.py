"""``method="gossip"`` on a module, with PyTorch's own optimizers and its `GradScaler`."""

import pytest
import torch
from mpi4py import MPI
from placed_ranks import placed
from torch import nn

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

pytestmark = pytest.mark.mpi(min_size=2)

WORLD = MPI.COMM_WORLD


@pytest.fixture(scope="module")
def comm():
    with Communicator(WORLD, node_size=1) as made:
        yield made


def fitted(comm, method, kind, steps=150):
    """Return the error of a regression whose last rank has inputs of twice the size."""
    torch.manual_seed(0)
    model, truth = nn.Linear(80, 60), torch.randn(60, 80) / 10
    optimizer, average = kind(model.parameters()), Averager(comm, method=method)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    torch.manual_seed(1 + comm.rank)
    for _ in range(steps):
        x = torch.randn(32, 80) * (1 + (comm.rank == comm.size - 1))
        optimizer.zero_grad()
        (model(x) - x @ truth.T - torch.randn(32, 60)).square().sum(1).mean().backward()
        average.gradients(model)
        optimizer.step()
        schedule.step()
        if method:
            average(model, out=model)
    average.finish(model, out=model)
    return (model.weight - truth).square().mean().item()


@pytest.mark.parametrize(
    "kind",
    [lambda one: torch.optim.AdamW(one, 0.01), lambda one: torch.optim.SGD(one, 0.002, 0.9)],
    ids=["AdamW", "momentum"],
)
def test_it_ends_where_all_reduce_does_at_the_same_rate(comm, kind):
    assert fitted(comm, "gossip", kind) < 1.15 * fitted(comm, None, kind)


def test_sparse_unused_and_frozen_parameters(comm):
    torch.manual_seed(0)
    layers = {"table": nn.Embedding(500, 10, sparse=True)}
    model = nn.ModuleDict(layers | {name: nn.Linear(10, 1) for name in ("rare", "idle", "frozen")})
    model.frozen.requires_grad_(False)
    before = {name: one.clone() for name, one in model.state_dict().items()}
    optimizer, gossip = torch.optim.SGD(model.parameters(), 0.1), Averager(comm, method="gossip")
    for _ in range(60):
        optimizer.zero_grad()
        loss = (model.table(torch.tensor([comm.rank])) - 1).square().sum()
        if comm.rank == 0:
            loss = loss + (model.rare.weight - 1).square().sum()
        loss.backward()
        gossip.gradients(model)
        assert model.table.weight.grad.is_sparse
        assert model.frozen.weight.grad is None
        optimizer.step()
        gossip(model, out=model)
    for learnt in model.table.weight[: comm.size], model.rare.weight:
        torch.testing.assert_close(learnt, torch.ones_like(learnt), atol=0.1, rtol=0)
    for name in "idle.weight", "frozen.weight":
        torch.testing.assert_close(model.state_dict()[name], before[name], atol=1e-3, rtol=0)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("form", ["gossip", "overlap", "shards", "2 bits", "fallback"])
def test_a_layer_has_no_gradient_while_no_rank_uses_it(form):
    torch.manual_seed(0)
    model = nn.ModuleDict({name: nn.Linear(50, 45) for name in ("body", "head", "own")})
    options = {"overlap": form == "overlap", "bits": 2 if form == "2 bits" else 4}
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, weight_decay=0.1)
    torch.manual_seed(1 + WORLD.rank)
    has_gradient = []
    with placed(WORLD, min(WORLD.rank, 1) if form == "shards" else WORLD.rank) as comm:
        gossip = Averager(comm, method="gossip", **options)
        for step in range(1, 76):
            optimizer.zero_grad()
            is_last = comm.rank == comm.size - 1
            used = {"body": True, "head": step <= 40 or (step > 70 and is_last), "own": is_last}
            x, y = torch.randn(16, 50), torch.randn(16, 45)
            loss = sum((model[name](x) - y).square().mean() for name in used if used[name])
            (loss * (1e3 if form == "fallback" and step in (6, 10, 14) else 1)).backward()
            gossip.gradients(model)
            assert model.own.weight.grad is not None
            has_gradient.append([one.grad is not None for one in model.head.parameters()])
            optimizer.step()
            gossip(model, out=model)
            if step in (60, 66):
                state, gossip = gossip.state_dict(), Averager(comm, method="gossip", **options)
                gossip.load_state_dict(state)
        assert ("fell back" in gossip.report().reason) == (form == "fallback")
    assert has_gradient[:40] == 40 * [[True, True]]
    assert has_gradient[63:70] == 7 * [[False, False]]
    assert has_gradient[-1] == [True, True]


@pytest.mark.parametrize("bad_step", [1, 9])
def test_all_scalers_lower_their_scale_in_the_same_step(comm, bad_step):
    torch.manual_seed(0)
    model, scaler = nn.Linear(100, 60), torch.amp.GradScaler("cpu")
    optimizer, gossip = torch.optim.SGD(model.parameters(), 0.1), Averager(comm, method="gossip")
    torch.manual_seed(1 + comm.rank)
    scales = []
    for step in range(16):
        optimizer.zero_grad()
        factor = 1e38 if (step, comm.rank) == (bad_step, 1) else 1
        scaler.scale(factor * model(torch.randn(8, 100)).square().mean()).backward()
        gossip.gradients(model)
        scaler.step(optimizer)
        scaler.update()
        gossip(model, out=model)
        scales.append(scaler.get_scale())
    assert WORLD.allgather(scales) == [scales] * comm.size
    assert scales[-1] == scales[0] / 2
    assert model.weight.isfinite().all()
