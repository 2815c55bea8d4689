"""Warnings of modules that differ between the ranks, and none where they need not be equal."""

import pytest
import torch
from mpi4py import MPI
from torch import nn
from whole_step import PLAIN

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

pytestmark = pytest.mark.mpi(min_size=2)

WORLD = MPI.COMM_WORLD


@pytest.fixture(scope="module")
def comm():
    with Communicator(WORLD, node_size=1) as made:
        yield made


@pytest.mark.parametrize("start", ["equal", "zero", "unequal", "unequal and frozen"])
@pytest.mark.parametrize(("kind", "rate"), [(torch.optim.SGD, 1), (torch.optim.Adam, 0.1)])
@pytest.mark.parametrize("tracks", [False, True])
def test_gossip_tells_an_unequal_start_from_a_first_update(comm, start, kind, rate, tracks, caplog):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(50, 80), nn.LayerNorm(80), nn.Linear(80, 20))
    torch.manual_seed(1 + comm.rank)
    if start == "zero":
        nn.init.zeros_(model[2].weight)
    elif start != "equal" and comm.rank == 1:
        model[2].reset_parameters()
    model[2].requires_grad_("frozen" not in start)
    optimizer = kind(model.parameters(), rate / 10 if start == "unequal" else rate)
    gossip = Averager(comm, **{"method": "gossip"} if tracks else PLAIN, like=model)
    for _ in range(2):
        (model(torch.randn(8, 50)) - torch.randn(8, 20)).square().mean().backward()
        if tracks:
            gossip.gradients(model)
        optimizer.step()
        gossip(model, out=model)
    assert WORLD.allreduce(len(caplog.messages)) == ("unequal" in start and not tracks)
    assert all("such as 2.weight" in one for one in caplog.messages)


@pytest.mark.parametrize("start", ["zero", "uniform", "normal"])
@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize(("kind", "rate"), [(torch.optim.SGD, 0.2), (torch.optim.Adam, 0.01)])
def test_it_tells_them_apart_after_zero_grad(comm, start, set_to_none, kind, rate, caplog):
    torch.manual_seed(comm.rank)
    model = nn.Sequential(nn.Linear(784, 10, bias=False))
    if start == "zero":
        nn.init.zeros_(model[0].weight)
    elif start == "normal":
        model.append(nn.Linear(10, 10, bias=False))
        for layer in model:
            nn.init.kaiming_normal_(layer.weight)
    optimizer = kind(model.parameters(), rate if start == "zero" else rate / 10)
    x = torch.randn(32, 784)
    nn.functional.cross_entropy(model(x), x[:, :10].argmax(1)).backward()
    optimizer.step()
    optimizer.zero_grad(set_to_none)
    Averager(comm, **PLAIN)(model, out=model)
    assert WORLD.allreduce(caplog.text.count("different parameters")) == (start != "zero")


@pytest.mark.parametrize("is_zero", [True, False])
@pytest.mark.parametrize("steps", [1, 2, 5])
@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.RMSprop])
def test_what_may_be_steps_from_zero_gets_a_conditional_warning(comm, is_zero, steps, kind, caplog):
    torch.manual_seed(comm.rank)
    model = nn.Linear(784, 10)
    (nn.init.zeros_ if is_zero else nn.init.kaiming_normal_)(model.weight)
    optimizer = kind(model.parameters(), 0.01)
    for x in torch.randn(steps, 32, 784):
        nn.functional.cross_entropy(model(x), x[:, :10].argmax(1)).backward()
        optimizer.step()
        optimizer.zero_grad()
    Averager(comm, **PLAIN)(model, out=model)
    assert WORLD.allreduce(len(caplog.messages)) == (not is_zero or steps > 1)
    assert not is_zero or all("harmless if it began at zero" in one for one in caplog.messages)


@pytest.mark.parametrize("method", [None, "topk", "quantized"])
@pytest.mark.parametrize("unscales", [False, True])
def test_clipping_with_a_scaler_works_or_warns(comm, method, unscales, caplog):
    torch.manual_seed(0)
    model = nn.Linear(100, 60)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scaler = torch.amp.GradScaler("cpu")
    average = Averager(comm, method=method)
    for step in range(6):
        optimizer.zero_grad()
        factor = 1e38 if (step, comm.rank) == (2, 1) else 1
        scaler.scale(factor * model(torch.randn(8, 100)).square().mean()).backward()
        if unscales:
            scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1 if unscales else scaler.get_scale())
        average.gradients(model)
        scaler.step(optimizer)
        scaler.update()
    assert unscales or model.weight.isfinite().all()
    assert WORLD.allreduce(caplog.text.count("GradScaler")) == unscales
