"""PyTorch's checkpoints on a file system that pauses, and in a folder that other jobs use."""

import shutil
import sys
from contextlib import closing
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from file_requests import impatient, names, requests
from regression import Run, network, vector

from paropt_hpc.runs import checksums
from paropt_hpc.torch import Checkpointer
from paropt_hpc.torch.connection import connect
from paropt_hpc.torch.periodic_sync.state import files

WAYS = ["sync", "objects"]


def made(way, folder, seed=0):
    model = network(seed, width=8)
    if way == "sync":
        return model, closing(Checkpointer(folder, Run(model).sync))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return model, closing(Checkpointer(folder, model=model, optimizer=optimizer))


@pytest.mark.parametrize("way", WAYS)
def test_each_request_is_awaited_and_each_old_file_is_removed_once(way, folder, size):
    for _ in range(2):
        with made(way, folder)[1] as checkpointer, requests(folder, connect().comm) as found:
            checkpointer.load()
            checkpointer.save()
        assert not impatient(found)
    removals = torch.tensor(len(names(found, "unlink", ".pt")))
    dist.all_reduce(removals)
    assert removals == size


def test_periodic_sync_alone_waits_too(folder):
    sync = Run(network(width=8)).sync
    with requests(folder, connect().comm) as found:
        sync.save(folder)
        sync.load(folder)
    assert found
    assert not impatient(found)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("amid", ["verify", "read"])
def test_a_reader_follows_a_job_that_replaces_its_checkpoint(way, amid, folder, rank, monkeypatch):
    def overtaken(*arguments):
        monkeypatch.setattr(owner, name, real)
        if rank == 0:
            (old,), (new,) = (list(place.glob("torch-step-*")) for place in (read, later))
            new.rename(read / f"{old.name}.1")
            shutil.rmtree(old)
        return real(*arguments)

    read, later = Path(folder, "read"), Path(folder, "later")
    for seed, place in enumerate([read, later]):
        expected, context = made(way, place, seed)
        with context as checkpointer:
            checkpointer.save()
    owner, name = (checksums, "facts_of") if amid == "verify" else (files, "read")
    real = getattr(owner, name)
    monkeypatch.setattr(owner, name, overtaken)
    model, context = made(way, read, 2)
    with context as checkpointer:
        checkpointer.load()
    assert torch.equal(vector(model), vector(expected))


def test_a_folder_of_the_user_is_not_replaced_by_the_checkpoint_of_another_run(folder, monkeypatch):
    models = []
    for seed in range(3):
        monkeypatch.setattr(sys, "argv", ["train.py", str(seed)])
        if seed == 2:
            Path(folder, "other-run/notes.txt").touch()
        model, context = made("objects", folder, seed)
        with context as checkpointer:
            checkpointer.save()
        models.append(vector(model))
    for expected, place in zip(models, ["other-run", "kept-step-00000000", ""], strict=True):
        model, context = made("objects", Path(folder, place), 9)
        with context as checkpointer:
            checkpointer.load()
        assert torch.equal(vector(model), expected)


def test_a_loop_resumes_in_which_only_rank_0_has_an_optimizer(folder, rank):
    model = network(width=8)
    others = {} if rank else {"optimizer": torch.optim.SGD(model.parameters(), lr=0.1)}
    for start in 0, 1:
        with closing(Checkpointer(folder, model=model, **others)) as checkpointer:
            assert checkpointer.load() == start
            checkpointer.step()
            checkpointer.save()
