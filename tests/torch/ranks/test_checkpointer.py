"""All ranks save and exit in the same step, and resume to the bit."""

import contextlib
import signal
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from mpi4py import MPI
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc import Averager
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.exchange import Dense
from paropt_hpc.torch import Checkpointer, PeriodicSync
from paropt_hpc.torch.connection import Connection

WAYS = ["ddp", "streaming", "dense", "one team", "pairs"]


def train(way, folder, steps=24, signal_at=None, minutes=5):
    """Return the first step and the final weights."""
    torch.manual_seed(dist.get_rank())
    model = layer = torch.nn.Linear(8, 4)
    if way in ("ddp", "one team"):
        model = DistributedDataParallel(layer)
    elif way == "pairs":
        ranks = range(dist.get_world_size())
        group, _ = dist.new_subgroups_by_enumeration([[*ranks[i : i + 2]] for i in ranks[::2]])
        model = DistributedDataParallel(layer, process_group=group)
    optimizer = torch.optim.Adam(model.parameters())
    sync, others = None, {"model": model, "optimizer": optimizer}
    if way != "ddp":
        sync, others = PeriodicSync(model, optimizer, exchange={"dense": Dense}.get(way)), {}
    with contextlib.closing(Checkpointer(folder, sync, minutes=minutes, **others)) as checkpointer:
        for step in range(first := checkpointer.load(), steps):
            optimizer.zero_grad()
            model(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
            if sync:
                sync.step()
            if step == signal_at and dist.get_rank() == min(1, dist.get_world_size() - 1):
                signal.raise_signal(signal.SIGTERM)
            checkpointer.step()
    if sync:
        sync.synchronize()
    return first, layer.weight


@pytest.mark.medium
@pytest.mark.parametrize("way", WAYS)
def test_a_signal_to_one_rank_stops_all(way, folder):
    handler = signal.getsignal(signal.SIGTERM)
    _, expected = train(way, folder)
    with pytest.raises(SystemExit, match="75"):
        train(way, folder, signal_at=5)
    first, weights = train(way, folder)
    assert 6 <= first <= 8
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-7 * (way in ("ddp", "one team")))
    assert signal.getsignal(signal.SIGTERM) == handler


@pytest.mark.medium
@pytest.mark.parametrize("way", WAYS[:3])
def test_the_clock_of_one_rank_saves_all(way, folder, rank):
    train(way, folder, steps=8, minutes=rank)
    assert train(way, folder, steps=8)[0] >= 6


@pytest.mark.medium
@pytest.mark.parametrize("way", ["streaming", "dense"])
@pytest.mark.parametrize("steps", [4, 5, 6])
def test_no_rank_saves_while_others_are_out_of_batches(way, folder, rank, steps):
    train(way, folder, steps=steps + 5 * rank, minutes=0)
    assert 0 < train(way, folder, steps=0)[0] <= steps


@pytest.mark.parametrize(
    ("then", "now", "message"),
    [("ddp", "streaming", "without PeriodicSync"), ("streaming", "ddp", "has no model")],
)
def test_a_checkpoint_of_another_method_is_refused(folder, then, now, message):
    train(then, folder, steps=8, minutes=0)
    with pytest.raises(DataError, match=message):
        train(now, folder)
    assert train(then, folder, steps=0)[0] >= 6


@pytest.mark.parametrize("way", ["ddp", "streaming"])
def test_nodes_that_have_looked_too_early_resume_what_other_nodes_have_saved(
    folder, rank, nfs_client, way
):
    elsewhere = nfs_client(folder).elsewhere if rank else contextlib.nullcontext
    new = f"{folder}/runs/new"
    assert train(way, new, steps=0)[0] == 0
    for steps in 8, 16:
        with elsewhere():
            train(way, new, steps=steps, minutes=0)
        assert steps - 2 <= train(way, new, steps=0)[0] <= steps


@pytest.mark.parametrize("streams", [False, True])
def test_a_periodic_sync_that_is_left_out_is_named(folder, caplog, streams):
    model = torch.nn.Linear(8, 4)
    optimizer = torch.optim.SGD(model.parameters())
    sync = PeriodicSync(model, optimizer)
    with contextlib.closing(Checkpointer(folder, model=model, optimizer=optimizer)) as checkpointer:
        for _ in range(2):
            sync.step() if streams else sync.synchronize()
            checkpointer.step()
    sync.synchronize()
    said = [text for text in caplog.messages if "Checkpointer(folder, sync)" in text]
    assert len(said) == (streams and dist.get_rank() == 0 and dist.get_world_size() > 1)


def test_wrong_arguments(folder):
    model = torch.nn.Linear(1, 1)
    with pytest.raises(ConfigError, match="got Linear; without one, name what to save"):
        Checkpointer(folder, model)
    with pytest.raises(ConfigError, match="minutes must be 0 or more"):
        Checkpointer(folder, model=model, minutes=-1)


def with_averager(comm, folder, monkeypatch, options):
    """Return a Checkpointer on some ranks, and its objects."""
    ranks = Connection(comm, SimpleNamespace(run=lambda call: call()))
    monkeypatch.setattr("paropt_hpc.torch.checkpointer.connect", lambda: ranks)
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(80, 80), torch.nn.BatchNorm1d(80))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    others = {"model": model, "optimizer": optimizer, "average": Averager(comm, **options)}
    others["scheduler"] = torch.optim.lr_scheduler.MultiStepLR(optimizer, [5])
    (checkpointer := Checkpointer(folder, **others)).close()
    return checkpointer, *others.values()


@pytest.mark.medium
@pytest.mark.parametrize("options", [{"density": 0.1}, {"topology": "ring"}], ids=str)
def test_an_averager_resumes_on_fewer_ranks(folder, monkeypatch, options):
    def floats():
        momentum = optimizer.state[model[0].weight]["momentum_buffer"]
        return torch.vstack([model[0].weight.detach(), momentum, model[1].running_var])

    comm = Averager(MPI.COMM_WORLD).comm
    checkpointer, model, optimizer, average, _ = with_averager(comm, folder, monkeypatch, options)
    torch.manual_seed(comm.rank)
    model(torch.randn(8, 80)).exp().mean().backward()
    optimizer.step()
    owed = sum(own - average(own) for own in torch.randn(9, 5000)) * ("topology" not in options)
    comm.allreduce(owed.numpy(), "mean")
    comm.allreduce((mean := floats()).numpy(), "mean")
    checkpointer.save()
    with comm.split(comm.rank) as alone:
        checkpointer, *objects = with_averager(alone, folder, monkeypatch, options)
        model, optimizer, average, scheduler = objects
        checkpointer.load()
        assert (average(torch.zeros(5000)) - owed).norm() <= 1e-4 * owed.norm()
    torch.testing.assert_close(floats(), mean)
    assert scheduler.milestones == {5: 1}
