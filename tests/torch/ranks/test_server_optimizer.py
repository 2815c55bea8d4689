"""A parameter server with PyTorch's optimizers, schedulers and loaders equals the plain script."""

import itertools
import pickle
from functools import partial

import numpy as np
import pytest
import torch
from mpi4py import MPI
from torch import nn, optim
from torch.optim import lr_scheduler as schedules
from torch.testing import assert_close
from torch.utils.data import DataLoader, DistributedSampler, Subset, TensorDataset

from paropt_hpc.errors import ConfigError
from paropt_hpc.train import SGD, ParameterServer, Replica
from paropt_hpc.train.strategies.server_slice import ServerSlice
from paropt_hpc.train.strategies.torch_optimizer import TorchOptimizer

COMM = MPI.COMM_WORLD
DATA = TensorDataset(torch.arange(19 * 18.0).sin().view(19, 2, 3, 3).double(), torch.arange(19))
# In PyTorch 2.8, SequentialLR warns about a call that it makes itself.
KNOWN = ["ignore:The epoch parameter"] if torch.__version__ < "2.9" else []
without_warnings = pytest.mark.filterwarnings("error", *KNOWN)


class Model(nn.Module):
    """Has a frozen, an unused, a rarely used and a channels-last parameter."""

    def __init__(self):
        super().__init__()
        self.body, self.rare, self.unused = nn.Conv2d(2, 3, 3), nn.Linear(3, 1), nn.Linear(2, 2)
        self.body.bias.requires_grad = False
        self.to(torch.float64, memory_format=torch.channels_last)

    def forward(self, x, numbers):
        features = self.body(x).flatten(1)
        rare = self.rare(features[numbers == 5]).sum() if 5 in numbers else 0
        return (features.square().sum() + rare) / len(x)


class Nested(optim.Optimizer):
    """Keeps another optimizer, one of its methods and a counter outside its state."""

    def __init__(self, groups):
        self.base, self.calls = optim.Adam(groups), 0
        self.base_step = self.base.step
        super().__init__(self.base.param_groups, {})
        self.param_groups = self.base.param_groups

    def step(self):
        self.calls += 1
        self.base_step()


class Delegating(Nested):
    def state_dict(self):
        return self.base.state_dict()

    def load_state_dict(self, state):
        self.base.load_state_dict(state)


class OnTensors(optim.SGD):
    def step(self):
        for group in self.param_groups:
            for one in group["params"]:
                vars(one).setdefault("velocity", torch.zeros_like(one)).mul_(0.9).add_(one.grad)
                one.data -= group["lr"] * one.velocity


def warm_up_and_decay(optimizer):
    stages = schedules.LambdaLR(optimizer, lambda n: n / 2), schedules.ExponentialLR(optimizer, 0.9)
    return schedules.SequentialLR(optimizer, list(stages), [2])


METHODS = [
    (partial(optim.SGD, lr=0.02, momentum=0.9), warm_up_and_decay),
    (partial(optim.AdamW, fused=True), partial(schedules.OneCycleLR, max_lr=0.1, total_steps=8)),
]


class Script:
    def __init__(self, optimizer, scheduler, seed=0):
        torch.manual_seed(seed)
        self.model = Model()
        first, *rest = self.model.parameters()
        groups = [{"params": [first], "lr": 0.01}, {"params": rest, "weight_decay": 0.1}]
        self.optimizer = optimizer(groups)
        self.scheduler = scheduler(self.optimizer)
        self.parts = self.model, self.optimizer, self.scheduler

    def replica(self, per_update=True):
        scheduler = self.scheduler if per_update else None
        server = ParameterServer(COMM, self.optimizer, policy="speculate", scheduler=scheduler)
        return Replica(server, self.model)

    def epoch(self, *steps, deal=iter):
        for batch in deal(DataLoader(DATA, 6, shuffle=True)):
            self.optimizer.zero_grad()
            self.model(*batch).backward()
            for step in steps:
                step()

    def state(self):
        moments = self.optimizer.state_dict()["state"]
        return self.model.state_dict(), moments, self.scheduler.get_last_lr()


def warnings_of(caplog):
    return list(itertools.chain(*COMM.allgather(caplog.messages)))


@without_warnings
@pytest.mark.parametrize("per_update", [True, False])
@pytest.mark.parametrize("method", [*METHODS, (Delegating, partial(schedules.StepLR, step_size=1))])
def test_all_ranks_end_with_the_state_of_the_plain_script(caplog, method, per_update):
    plain = Script(*method)
    for _ in range(2):
        plain.epoch(plain.optimizer.step, *[plain.scheduler.step] * per_update)
        per_update or plain.scheduler.step()
    script = Script(*method, seed=COMM.rank)
    replica = script.replica(per_update)
    for _ in range(2):
        script.epoch(replica.step, deal=replica.batches)
        per_update or script.scheduler.step()
    assert_close(script.state(), plain.state())
    assert not warnings_of(caplog)


@pytest.mark.parametrize("by_replica", [False, True])
def test_a_checkpoint_of_rank_0_resumes(caplog, by_replica):
    scripts, saved = [Script(*METHODS[1], seed) for seed in range(2)], None
    for script in scripts:
        replica = script.replica()
        parts = (script.model, replica) if by_replica else script.parts
        if saved is None:
            script.epoch(replica.step, deal=replica.batches)
            saved = COMM.bcast(pickle.dumps([part.state_dict() for part in parts]))
        else:
            for part, state in zip(parts, pickle.loads(saved), strict=True):
                part.load_state_dict(state)
        torch.manual_seed(5)
        script.epoch(replica.step, deal=replica.batches)
    # The sum of three gradients depends on the order of their arrival.
    assert_close(scripts[1].state(), scripts[0].state(), rtol=0, atol=1e-12 * (COMM.size > 3))
    assert not warnings_of(caplog)


@without_warnings
@pytest.mark.parametrize(
    "method", [*METHODS, (Nested, warm_up_and_decay), (OnTensors, warm_up_and_decay)]
)
def test_speculation_predicts_the_updates_and_leaves_the_real_state(method):
    script, hooked = Script(*method), []
    script.optimizer.register_step_post_hook(lambda *_: hooked.append(1))
    optimizer = TorchOptimizer(script.optimizer, script.scheduler)
    optimizer.bind(tensors := list(script.model.parameters()))
    server = ServerSlice(np.ones(sum(map(torch.numel, tensors))), optimizer, 2)
    for gradients in np.random.default_rng(0).standard_normal((2, 3, server.params.size)):
        for server.selected, gradient in enumerate(gradients):
            server.accept(gradient, 1)
        server.speculate(3)
        for _ in range(3):
            server.update()
        assert np.array_equal(server.speculation, server.params)
    assert len(hooked) == script.scheduler.last_epoch == getattr(script.optimizer, "calls", 6) == 6


@pytest.mark.parametrize("kind", [optim.SparseAdam, optim.Adagrad])
def test_sparse_gradients_and_a_projection_by_a_hook(kind):
    def trained(serves):
        table = nn.Embedding.from_pretrained(torch.ones(9, 2), freeze=False, sparse=True)
        stepper, batches = kind(table.parameters(), 0.1), torch.arange(12).view(3, 4) % 8
        stepper.register_step_post_hook(lambda *_: table.weight.data.clamp_(min=0.85))
        if serves:
            server = ParameterServer(COMM, stepper, policy="speculate")
            batches = (stepper := Replica(server, table.parameters())).batches(batches)
        for batch in batches:
            table.zero_grad()
            table(batch).mean().backward()
            stepper.step()
        return table.weight

    assert_close(trained(True), trained(False))


def test_batch_norm_gets_two_samples_and_every_rank_its_statistics():
    model = nn.BatchNorm1d(2)
    server = ParameterServer(COMM, optim.SGD(model.parameters()), policy="speculate")
    replica = Replica(server, model)
    for part in replica.batches((5 + torch.rand(11, 2)).split(8)):
        model(part).mean().backward()
        replica.step()
    (mean,) = set(COMM.allgather(model.running_mean[0].item()))
    assert mean > 0.5


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("text", ["its parameters", "state_dict"])
def test_what_may_be_harmless_gets_one_warning(caplog, text):
    script = Script(*METHODS[1])
    replica = script.replica()
    mistake = replica.state_dict if text == "state_dict" else script.optimizer.step
    script.epoch(replica.step, mistake, deal=replica.batches)
    assert [text in line for line in warnings_of(caplog)] == [True]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("text", ["learning rate", "also steps", "unfrozen"])
def test_what_the_server_would_ignore_is_refused_on_all_ranks(caplog, text):
    script = Script(*METHODS[1])
    replica = script.replica(per_update=text != "learning rate")
    mistake = script.model.requires_grad_ if text == "unfrozen" else script.scheduler.step
    with pytest.raises(ConfigError, match=text):
        script.epoch(replica.step, mistake, deal=replica.batches)
    assert not warnings_of(caplog)


@pytest.mark.mpi(min_size=2)
def test_an_optimizer_state_on_rank_0_alone_gets_a_warning(caplog):
    script = Script(*METHODS[1])
    if COMM.rank == 0:
        script.epoch(script.optimizer.step)
    replica = script.replica()
    script.epoch(replica.step, deal=replica.batches)
    assert ["load checkpoints" in line for line in warnings_of(caplog)] == [True]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("form", ["subset", "tensors", "batches"])
def test_own_shards_of_equal_size_get_a_warning(caplog, form):
    rows, replica = torch.arange(6) + COMM.rank, Script(*METHODS[1]).replica()
    loader = DataLoader(Subset(DATA, rows) if form == "subset" else TensorDataset(*DATA[rows]), 3)
    for _ in replica.batches(list(loader) if form == "batches" else loader):
        replica.step()
    assert ["different data" in line for line in warnings_of(caplog)] == [True]


def test_parameters_outside_the_optimizer_do_not_count_for_clipping():
    nn.init.zeros_((model := nn.Linear(1, 1)).bias)
    optimizer = optim.SGD([model.bias], 1.0)
    replica = Replica(ParameterServer(COMM, optimizer, policy="speculate", clip_norm=2), model)
    for _ in replica.tasks(4):
        optimizer.zero_grad()
        model(torch.ones(1)).backward()
        replica.step()
    assert model.bias.item() == pytest.approx(-4)


def test_what_cannot_work_is_refused_at_once():
    script, other = Script(*METHODS[0]), Script(*METHODS[0])
    server = partial(ParameterServer, COMM, optimizer=script.optimizer)
    for text, options in {
        "one server": {"servers": 2},
        "closure": {"optimizer": optim.LBFGS(script.model.parameters())},
        "between epochs": {"scheduler": schedules.ReduceLROnPlateau(script.optimizer)},
        "of another one": {"scheduler": other.scheduler},
        "needs a PyTorch optimizer": {"optimizer": SGD(0.1), "scheduler": script.scheduler},
        "but lacks 5": {"optimizer": other.optimizer},
    }.items():
        with pytest.raises(ConfigError, match=text):
            Replica(server(**options), script.model)
    with pytest.raises(ConfigError, match="one of 2 shards"):
        script.replica().batches(DataLoader(DATA, sampler=DistributedSampler(DATA, 2, 0)))
