"""The ranks of test_sync_resume.py: `python resume_drawn.py save|load FOLDER FIRST LAST`."""

import functools
import random
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from regression import Run, network, vector
from torch import nn, optim

from paropt_hpc.compress import Quantize, RandomK, TopK
from paropt_hpc.exchange import Dense, Sparse
from paropt_hpc.torch import MuonAdamW, muon_and_adamw
from paropt_hpc.torch.periodic_sync import settings

END = 13


def plain(kind, **options):
    return lambda model: kind(model.parameters(), lr=0.002, **options)


class Offset(nn.Embedding):
    def forward(self, x):
        return x + super().forward((x[:, 0] > 0).long())


def with_sparse_adam(model):
    dense = optim.Adagrad(model.parameters())
    model.append(Offset(5, 2, sparse=True, dtype=model[0].weight.dtype))
    return [dense, optim.SparseAdam(model[-1].parameters())]


OPTIMIZERS = [
    plain(optim.SGD),
    plain(optim.SGD, momentum=0.9),
    plain(optim.AdamW, amsgrad=True),
    plain(optim.NAdam),
    plain(optim.Adafactor),
    plain(optim.LBFGS, max_iter=2, history_size=3),
    with_sparse_adam,
    functools.partial(muon_and_adamw, lr=0.01),
    MuonAdamW,
]
OPTIONS = [
    {},
    {"values": "qsgd4", "local_steps": 1},
    {"density": 0.3, "values": "sign", "local_steps": 3, "outer_momentum": 0.5},
    {"exchange": Dense, "outer_momentum": 0.9, "outer_lr": 0.7},
    {"exchange": lambda comm: Sparse(comm, TopK(0.1, values="qsgd4"), "reselect")},
    {"exchange": lambda comm: Sparse(comm, RandomK(0.1))},
    {"exchange": lambda comm: Sparse(comm, Quantize("int8"))},
]
HABITS = [
    lambda run: None,
    lambda run: run.sync.synchronize(),
    lambda run: run.model[0].weight.data.mul_(0.9),
    lambda run: run.model[2].load_state_dict(network(dist.get_rank() + 5, 96)[2].state_dict()),
]


class Case:
    """Cases 0 to 62 have every pair of optimizer and exchange; the rest is drawn."""

    def __init__(self, number, folder):
        draw = random.Random(number).choice
        self.optimizer, self.options = (one[number % len(one)] for one in (OPTIMIZERS, OPTIONS))
        self.step, self.unused = draw([0, 0, *range(1, 10)]), draw([False, True])
        self.habit, self.habit_step = draw(HABITS), self.step - draw([0, 1])
        self.dtype, self.how = draw([torch.float32, torch.bfloat16]), draw(["save", "dcp", "torch"])
        self.path = folder / str(number)
        self.own = folder / f"{number}-{dist.get_rank()}"
        settings._MAX_DIRECT = draw([1, 6])

    def build(self, seed):
        model = network(seed, 96).append(nn.BatchNorm1d(2))
        if self.unused:
            model[1].pooler = nn.Linear(4, 4)
        return Run(model, self.optimizer(model.to(self.dtype)), **self.options)

    def begun(self):
        run = self.build(0)
        for step in range(self.step):
            run.train(step, step + 1)
            if step + 1 == self.habit_step:
                self.habit(run)
        return run

    def ended(self, run):
        before = vector(run.train(self.step, END).model)
        return torch.cat([before, run.result(), *(one.flatten() for one in run.model.buffers())])

    def save(self):
        run, expected = self.begun(), self.ended(self.begun())
        if self.how == "save":
            run.sync.save(self.path)
        elif self.how == "dcp":
            dcp.save({"sync": run.sync}, checkpoint_id=self.path)
        torch.save((expected, run.sync.state_dict() if self.how == "torch" else None), self.own)
        assert torch.equal(self.ended(run), expected), f"saving changes {vars(self)}"

    def load(self):
        run, (expected, state) = self.build(1), torch.load(self.own)
        if self.how == "save":
            run.sync.load(self.path)
        elif self.how == "dcp":
            dcp.load({"sync": run.sync}, checkpoint_id=self.path)
        else:
            run.sync.load_state_dict(state)
        assert torch.equal(self.ended(run), expected), f"resuming changes {vars(self)}"


if __name__ == "__main__":
    dist.init_process_group("paropt")
    phase, folder, first, last = sys.argv[1:]
    for number in range(int(first), int(last)):
        getattr(Case(number, Path(folder)), phase)()
