"""PyTorch models in the training engine, with every strategy."""

import os
import signal
from pathlib import Path

import numpy as np
import pytest
import torch
from mpi4py import MPI
from torch import nn
from torch.utils.data import Dataset

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, StoppedError
from paropt_hpc.torch.normalisation import GhostBatchNorm, SyncBatchNorm
from paropt_hpc.train import Config, Trainer
from paropt_hpc.train.data import read_digits

NORMS = {"plain": nn.BatchNorm1d, "sync": SyncBatchNorm, "ghost": GhostBatchNorm}


def model(norm="plain", dropout=0.0, frozen=False):
    first = nn.Linear(64, 96)
    if frozen:
        nn.init.constant_(first.requires_grad_(False).weight, MPI.COMM_WORLD.Get_rank())
    layers = [first, NORMS[norm](96), nn.ReLU(), nn.Dropout(dropout)]
    return nn.Sequential(*layers, nn.Linear(96, 10))


class Digits(Dataset):
    """Adds new noise whenever an item is read."""

    def __init__(self):
        x, self.targets = read_digits()
        self._x = torch.tensor(x / 16, dtype=torch.float32)

    def __len__(self):
        return len(self._x)

    def __getitem__(self, number):
        return self._x[number] + 0.05 * torch.randn(64), self.targets[number]


# Deterministic, at least on two ranks.
STRATEGIES = {
    "dense": {},
    "buckets": {"exchange": {"overlap": True, "bucket_mb": 0.001}},
    "accumulated": {"train": {"accumulate": 2, "optimizer": "adam", "lr": 0.005}},
    "topk": {"compress": {"method": "topk", "density": 0.1}},
    "localsgd": {"strategy": {"name": "localsgd", "period": 5}},
    "gossip": {"strategy": {"name": "gossip"}},
    "push-sum": {"strategy": {"name": "push-sum"}},
    "choco": {"strategy": {"name": "choco"}, "compress": {"method": "topk", "density": 0.1}},
    "one worker": {
        "strategy": {
            "name": "parameter-server",
            "servers": max(1, MPI.COMM_WORLD.Get_size() - 1),
        }
    },
}
NONDETERMINISTIC = {
    "workers": {"strategy": {"name": "parameter-server"}},
    "async-gossip": {"strategy": {"name": "async-gossip"}},
}


@pytest.fixture
def comm():
    with Communicator(MPI.COMM_WORLD) as made:
        yield made


def config_of(way, options=None, **run):
    sections = {name: dict(values) for name, values in (STRATEGIES | NONDETERMINISTIC)[way].items()}
    sections["train"] = {"epochs": 4, "batch": 120, "lr": 0.05} | sections.get("train", {})
    sections["data"] = {"factory": f"{__name__}:Digits"}
    sections["model"] = {"factory": f"{__name__}:model", "options": options or {}}
    return Config.model_validate(sections | {"run": run, "checkpoint": {"every_steps": 5}})


@pytest.mark.medium
@pytest.mark.parametrize("way", STRATEGIES | NONDETERMINISTIC)
def test_every_strategy_learns_and_ends_with_one_model(comm, way):
    trainer = Trainer(config_of(way), comm)
    assert trainer.run().test_accuracy > 0.85
    norm = trainer.model.module[1]
    copies = comm.gather_vectors([*trainer.params, *norm.running_mean, *norm.running_var])
    assert (copies == copies[0]).all()


@pytest.mark.medium
@pytest.mark.parametrize("way", STRATEGIES)
def test_a_resumed_run_equals_the_uninterrupted_one_to_the_bit(comm, folder, way):
    options = {"dropout": 0.2}
    whole = Trainer(config_of(way, options), comm)
    summary = whole.run()

    def stop(step, total, loss):
        if step >= 17:
            os.kill(os.getpid(), signal.SIGUSR1)

    config = config_of(way, options, dir=f"{folder}/run", resume=True)
    with pytest.raises(StoppedError):
        Trainer(config, comm).run(stop)
    resumed = Trainer(config, comm)
    again = resumed.run()
    assert np.array_equal(resumed.params, whole.params)
    assert (again.final_loss, again.test_accuracy) == (summary.final_loss, summary.test_accuracy)


def test_any_number_of_ranks_gives_the_same_run(comm):
    """With statistics of the whole batch, also if some ranks have no sample of it."""
    model = {"factory": f"{__name__}:model", "options": {"norm": "sync"}, "dtype": "float64"}
    train = {"epochs": 3, "batch": 1436 - 1436 % comm.size}  # leaves one sample, or three
    config = Config.model_validate({"model": model, "train": train})
    together = Trainer(config, comm).run()
    with Communicator(MPI.COMM_SELF) as one:
        alone = Trainer(config, one).run()
    assert together.final_loss == pytest.approx(alone.final_loss, rel=1e-8)
    assert together.test_accuracy == alone.test_accuracy


@pytest.mark.medium
@pytest.mark.parametrize("way", ["dense", "localsgd", "workers"])
def test_normalisation_within_a_rank(comm, way):
    assert Trainer(config_of(way, {"norm": "ghost"}), comm).run().test_accuracy > 0.85


def test_sync_batch_norm_needs_a_synchronous_strategy(comm):
    with pytest.raises(ConfigError, match="use GhostBatchNorm in place of SyncBatchNorm"):
        Trainer(config_of("workers", {"norm": "sync"}), comm)


@pytest.mark.medium
def test_frozen_parameters_are_those_of_rank_0(comm, folder):
    """Also if the ranks initialise them differently; a checkpoint stores them once."""
    trainer = Trainer(config_of("dense", {"frozen": True}, dir=f"{folder}/run"), comm)
    trainer.run()
    assert (trainer.model.module[0].weight == 0).all()
    (newest, *_) = sorted(Path(folder).glob("run/checkpoints/*"), reverse=True)
    with np.load(newest / f"rank-{comm.rank:05d}.npz") as saved:
        assert ("model/module/0.weight" in saved) == (comm.rank == 0)
        assert "model/module/1.running_mean" in saved


@pytest.mark.medium
def test_a_slow_rank_is_named_though_others_wait_for_it_in_sync_batch_norm(comm):
    model = {"factory": f"{__name__}:model", "options": {"norm": "sync"}}
    slow, train = {"slow_rank": 1, "slow_factor": 20.0}, {"epochs": 1, "batch": 240}
    config = Config.model_validate({"model": model, "debug": slow, "train": train})
    assert Trainer(config, comm).run().straggler == 1
