"""A small task for the tests of PeriodicSync. It also runs with earlier releases."""

import torch
import torch.distributed as dist
from torch import nn

from paropt_hpc.torch.periodic_sync import PeriodicSync


def network(seed=0, width=128):
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Linear(8, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 2)
    )


def error(model, seed, samples=16):
    x = torch.randn(samples, 8, generator=torch.Generator().manual_seed(seed))
    predicted = model(x.to(next(model.parameters()).dtype))
    return nn.functional.mse_loss(predicted.float(), x[:, :2] - x[:, 2:4])


def vector(model):
    return torch.cat([param.detach().reshape(-1) for param in model.parameters()])


def of_all_ranks(tensor):
    rows = [torch.empty_like(tensor) for _ in range(dist.get_world_size())]
    dist.all_gather(rows, tensor)
    return torch.stack(rows)


def equal_on_all_ranks(tensor):
    return bool((of_all_ranks(tensor) == tensor).all())


class Run:
    """A model, its optimizers and their PeriodicSync."""

    def __init__(self, model=None, optimizer=None, lr=0.002, **settings):
        self.model = network() if model is None else model
        optimizer = optimizer or torch.optim.AdamW(self.model.parameters(), lr)
        self.optimizers = optimizer if isinstance(optimizer, list) else [optimizer]
        self.sync = PeriodicSync(self.model, optimizer, **settings)

    def optimize(self, step):
        def gradients():
            for optimizer in self.optimizers:
                optimizer.zero_grad()
            loss = error(self.model, 100 * step + dist.get_rank())
            loss.backward()
            return loss

        for optimizer in self.optimizers:
            optimizer.step(gradients)

    def train(self, *steps):
        for step in range(*steps):
            self.optimize(step)
            self.sync.step()
        return self

    def result(self, **options):
        self.sync.synchronise(**options)
        return vector(self.model)
