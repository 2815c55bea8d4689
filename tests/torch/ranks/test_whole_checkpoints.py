"""PyTorch's checkpoints have all of each rank, on any disks, and loading them runs no code."""

import gc
import json
import os
import pickle
import shutil
import sys
import tarfile
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from checkpoint_states import first_ranks
from faulty_calls import LINKS, PASSING, contents, fault_at, files_below, write_users_files
from mpi4py import MPI
from regression import Run, error, network, vector
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc import Averager
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.runs import folder_lock
from paropt_hpc.torch import Checkpointer
from paropt_hpc.torch.connection import Connection
from paropt_hpc.torch.periodic_sync.state.folder import discard

pytestmark = pytest.mark.mpi(min_size=2)

WORLD = MPI.COMM_WORLD
RELEASE = Path(__file__).parents[2] / "fixture/releases/c2667dd"


class Holder:
    def __init__(self, state):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


def saved(folder, **others):
    with closing(Checkpointer(folder, **others)) as checkpointer:
        checkpointer.step()
        checkpointer.save()


def loaded(folder, **others):
    with closing(Checkpointer(folder, **others)) as checkpointer:
        return checkpointer.load()


def only_on(comm, monkeypatch):
    ranks = Connection(comm, SimpleNamespace(run=lambda call: call()))
    monkeypatch.setattr("paropt_hpc.torch.checkpointer.connect", lambda: ranks)


def training(kind, seed):
    model = network(seed, width=100).append(nn.BatchNorm1d(2))
    model[0].requires_grad_(False)
    model = DistributedDataParallel(model)
    params = [one for one in model.parameters() if one.requires_grad]
    if kind == "zero":
        return model, ZeroRedundancyOptimizer(params, torch.optim.Adam)
    return model, torch.optim.Adam([*params, *[nn.Parameter(torch.ones(2))] * (kind == "own")])


def trained(kind, rank):
    model, optimizer = training(kind, 0)
    error(model, rank).backward()
    if kind == "own":
        optimizer.param_groups[0]["params"][-1].grad = torch.full((2,), 1.0 + rank)
    optimizer.step()
    return model, optimizer


def held(model, optimizer):
    states = getattr(optimizer, "optim", optimizer).state
    return model.state_dict(), [states.get(one, {}) for one in optimizer.param_groups[0]["params"]]


@pytest.mark.parametrize("disks", ["one", "own", "two"])
@pytest.mark.parametrize("kind", ["plain", "own", "zero"])
@pytest.mark.ranks(2, gate=(3,))
def test_each_rank_gets_its_own_states_and_a_disk_has_one_model(folder, rank, kind, disks):
    folder = Path(folder, str({"one": 0, "own": rank, "two": min(rank, 1)}[disks]))
    model, optimizer = trained(kind, rank)
    saved(folder, model=model, optimizer=optimizer)
    assert sum(one.stat().st_size for one in folder.rglob("*.pt")) < 4.2 * vector(model).nbytes
    other, again = training(kind, 1)
    assert loaded(folder, model=other, optimizer=again) == 1
    torch.testing.assert_close(held(other, again), held(model, optimizer), rtol=0, atol=0)


def test_zero_and_batch_statistics_resume_on_one_rank(folder, rank, size, monkeypatch, caplog):
    model, optimizer = trained("zero", rank)
    saved(folder, model=model, optimizer=optimizer)
    optimizer.consolidate_state_dict(0)
    group = dist.new_group([0])
    other, _ = training("plain", 1)
    with first_ranks(WORLD, 1) as comm:
        if comm:
            only_on(comm, monkeypatch)
            params = [one for one in other.parameters() if one.requires_grad]
            again = ZeroRedundancyOptimizer(params, torch.optim.Adam, process_group=group)
            loaded(folder, model=other, optimizer=again)
            moments = list(optimizer.state_dict()["state"].values())
            torch.testing.assert_close(held(other, again), (model.state_dict(), moments))
            assert "do not return" not in caplog.text


@pytest.mark.parametrize("has_averager", [False, True])
@pytest.mark.parametrize("halo", [0, 1])
def test_a_field_is_refused_on_other_ranks(folder, rank, size, monkeypatch, has_averager, halo):
    def objects(comm, steps):
        field = torch.arange(60.0).chunk(comm.size)[rank] + steps
        own = Holder({"u": nn.functional.pad(field, (halo, halo)), "log": torch.rand(steps)})
        only_on(comm, monkeypatch)
        return {"own": own} | ({"average": Averager(comm)} if has_averager else {})

    with first_ranks(WORLD, size) as comm:
        saved(folder, **objects(comm, 3))
    with first_ranks(WORLD, size - 1) as comm:
        if comm:
            with pytest.raises(
                ConfigError, match=r"its own state\['own'\].* pass load this.*concatenate.}$"
            ):
                loaded(folder, **objects(comm, 0))


def tuning(way, folder, seed):
    model = network(seed, width=100)
    model[2].requires_grad_(False)
    if way == "sync":
        return (run := Run(model)), closing(Checkpointer(folder, run.sync))
    return SimpleNamespace(model=model, train=lambda *_: None), closing(
        Checkpointer(folder, model=model)
    )


@pytest.mark.parametrize("way", ["sync", "objects"])
def test_frozen_weights_are_written_early_and_again_only_if_they_change(folder, way):
    def frozen():
        found = {one.name: one.stat().st_size for one in Path(folder).glob("frozen-*")}
        WORLD.Barrier()
        return found

    run, context = tuning(way, folder, 0)
    with context as checkpointer:
        for step in range(4):
            run.train(step, step + 1)
            checkpointer.step()
        (base,) = first = frozen()
        assert not list(Path(folder).glob("*step*"))
        checkpointer.save()
        assert frozen() == first
        for _ in range(4):
            run.model[2].bias.add_(1)
            checkpointer.save()
        assert 0 < sum(frozen().values()) - first[base] < first[base] / 10
    before = frozen()
    again, context = tuning(way, folder, 1)
    with context as checkpointer:
        checkpointer.load()
        checkpointer.save()
    assert torch.equal(vector(again.model), vector(run.model))
    assert frozen() == before


@pytest.mark.filterwarnings("ignore:checkpoint .* is damaged")
def test_the_older_checkpoint_keeps_frozen_weights_that_have_changed_since(folder, rank):
    run, context = tuning("objects", folder, 0)
    with context as checkpointer:
        for _ in range(3):
            before = vector(run.model).clone()
            run.model[2].bias.add_(1)
            checkpointer.step()
            checkpointer.save()
    if rank == 0:
        Path(folder, "torch-step-00000003/manifest.json").unlink()
    WORLD.Barrier()
    again, context = tuning("objects", folder, 1)
    with context as checkpointer:
        assert checkpointer.load() == 2
    assert torch.equal(vector(again.model), before)


@pytest.mark.parametrize("way", ["sync", "objects"])
@pytest.mark.parametrize("kind", LINKS)
def test_saves_spare_another_run_and_the_users_files_of_our_names(folder, rank, way, kind):
    def train(place, steps):
        run, context = tuning(way, place, 0)
        with context as checkpointer:
            for step in range(first := checkpointer.load(), steps):
                run.train(step, step + 1)
                checkpointer.step()
                checkpointer.save()
        WORLD.Barrier()
        return first

    first, second = Path(folder, "first"), Path(folder, "second")
    users = ["torch-step-00000000/rank-00000.pt", ".torch-step-00000002.tmp/rank-00000.pt"]
    users += [f"frozen-{32 * 'a'}-00000.pt", f"periodic-sync-{32 * 'a'}/rank0.pt"]
    train(first, 1)
    if rank == 0:
        before, own = files_below(first), write_users_files(second, users)
        for one in first.glob("[ft]*"):
            LINKS[kind](one, second / one.name)
        Path(folder, "link").symlink_to(first)
    WORLD.Barrier()
    assert train(second, 3) == 1
    if rank == 0:
        assert not (second / "torch-step-00000001").exists()
        for place in second, Path(folder, "link"):
            discard(place)
        assert (files_below(first), contents(second, users)) == (before, own)


def test_a_kept_checkpoint_has_its_frozen_weights(folder, monkeypatch):
    for seed in range(2):
        monkeypatch.setattr(sys, "argv", [f"stage{seed}.py"])
        with tuning("sync", folder, seed)[1] as checkpointer:
            checkpointer.save()
    run, context = tuning("sync", Path(folder, "other-run"), 5)
    with context as checkpointer:
        checkpointer.load()
    assert torch.equal(vector(run.model), vector(network(0, width=100)))


def test_a_script_may_move_its_folder_aside_before_each_save(folder, rank):
    run, _ = tuning("sync", last := Path(folder, "last"), 0)
    run.sync.save(last)
    if rank == 0:
        last.rename(Path(folder, "before"))
    run.sync.save(last)
    for name in "before", "last":
        (again := tuning("sync", last, 1)[0]).sync.load(Path(folder, name))
        assert torch.equal(vector(again.model), vector(run.model))


def test_a_folder_for_each_step_shares_the_frozen_file_and_is_released(folder, rank):
    (model := network(width=100))[2].requires_grad_(False)
    sync = Run(model).sync
    for name in "last", "last", "1", "2":
        sync.save(Path(folder, name))
    assert len({one.stat().st_ino for one in Path(folder).glob("*/frozen-*")}) == 1
    locked = [name for name in ("last", "1", "2") if folder_lock.token(Path(folder, name))]
    assert locked == ([] if rank else ["last", "2"])
    del sync
    gc.collect()
    assert not folder_lock.token(Path(folder, "last"))


@pytest.mark.parametrize("way", ["sync", "objects"])
def test_a_result_of_other_arguments_is_loaded_but_not_saved_as_new(folder, monkeypatch, way):
    def start(argument, steps):
        monkeypatch.setattr(sys, "argv", ["train.py", argument])
        run, context = tuning(way, folder, 0)
        with context as checkpointer:
            for step in range(first := checkpointer.load(), steps):
                run.train(step, step + 1)
                checkpointer.step()
            checkpointer.save()
        return first

    assert (start("1", 2), start("1", 2)) == (0, 2)
    with pytest.raises(ConfigError, match="with other arguments, and this run has taken no step"):
        start("9", 2)
    assert start("--eval-only", 2) == 2
    assert not Path(folder, "other-run").exists()
    assert start("9", 3) == 2


def test_a_second_stage_replaces_a_longer_first_one_and_keeps_it(folder):
    Run(network(width=8)).train(6).sync.save(folder)
    Run(network(width=8)).train(2).sync.save(folder)
    steps = [Run(network(width=8)).sync.load(Path(folder, one)) for one in ("", "other-run")]
    assert steps == [2, 6]


def test_a_folder_of_0_16_takes_a_new_save_and_then_has_a_higher_version(folder, rank, size):
    def objects():
        model = DistributedDataParallel(network(width=20))
        return {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}

    if rank == 0:
        with tarfile.open(RELEASE / "training.tar.xz") as archive:
            archive.extractall(folder, filter="data")
    WORLD.Barrier()
    folder = next(Path(folder).rglob("sync/ddp"))
    with closing(Checkpointer(folder, **(first := objects()))) as checkpointer:
        assert checkpointer.load() == 1
        checkpointer.step()
        checkpointer.save()
    assert loaded(folder, **(second := objects())) == 2
    assert torch.equal(vector(first["model"]), vector(second["model"]))
    assert json.loads(Path(folder, "periodic-sync.json").read_text()) == {"version": 3}
    assert not list(Path(folder).glob("periodic-sync-*"))
    assert loaded(Path(folder, "other-run"), **objects()) == 1


def test_a_discarded_state_leaves_the_files_of_the_user(folder, rank):
    folder = Path(folder, str(rank))
    Run(network(width=8)).sync.save(folder)
    write_users_files(folder, ["notes.txt"])
    discard(folder)
    assert [one.name for one in folder.iterdir()] == ["notes.txt"]


class Touching:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return Path.touch, (self.path,)


@pytest.mark.parametrize("place", ["metadata", "value"])
def test_a_folder_of_distributed_checkpoint_runs_no_code(folder, rank, place):
    sync, mark = Run(network(width=8)).sync, Path(folder, "touched")
    state = sync.state_dict()
    if place == "value":
        state["steps"] = Touching(mark)
    dcp.save({"sync": state}, checkpoint_id=folder)
    if place == "metadata" and rank == 0:
        Path(folder, ".metadata").write_bytes(pickle.dumps(Touching(mark)))
    WORLD.Barrier()
    with pytest.raises(DataError, match="cannot read"):
        sync.load(folder)
    assert not mark.exists()


def test_a_very_deep_state_is_refused_and_a_cycle_returns(folder):
    deep, cycle = [], [torch.ones(2)]
    for _ in range(5000):
        deep = [deep]
    with pytest.raises(ConfigError, match=r"the state of own has .* more than 100 containers"):
        saved(folder, own=Holder(deep))
    cycle.append(cycle)
    saved(folder, own=Holder(cycle))
    loaded(folder, own=(own := Holder(None)))
    assert own.state[1][1] is own.state[1]
    assert own.state[1][0].tolist() == [1, 1]


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:checkpoint .* (is damaged|cannot be used)")
@pytest.mark.parametrize("fault", ["a kill", pytest.param("a lost reply", marks=pytest.mark.slow)])
@pytest.mark.ranks(2, only=True)
def test_a_fault_at_any_call_on_the_disk_of_one_node(folder, rank, fault, monkeypatch):
    """The same step is saved again, with other frozen weights."""

    def job(place, value):
        model = nn.Linear(1, 1).requires_grad_(False)
        with closing(Checkpointer(place, model=model, own=(own := Holder(0)))) as checkpointer:
            checkpointer.load()
            found = own.state
            assert not found or model.weight.item() == found
            if value:
                own.state = nn.init.constant_(model.weight, value).item()
                checkpointer.save()
        return found

    monkeypatch.setattr(os, "fsync", lambda _: None)  # which only takes time
    start, place = Path(folder, f"start-{rank}"), Path(folder, f"disk-{rank}")
    job(start, 1)
    users = write_users_files(start, ["notes.txt", "torch-step-00000000/notes.txt"])
    for number in count(1):
        shutil.rmtree(place, ignore_errors=True)
        shutil.copytree(start, place)
        restored = None
        errors = [] if fault in PASSING else [DataError]
        with fault_at(place, fault, number if rank else 10**9) as seen, suppress(*errors):
            restored = job(place, 2)
        assert (restored, job(place, 0)) in [(1, 2), (None, 1), (None, 2)], number
        assert contents(place, users) == users, number
        if WORLD.bcast(seen.calls, root=1) < number:
            break
    assert number > 50
