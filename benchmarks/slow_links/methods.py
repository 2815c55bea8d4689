"""The ways to train the small GPT that are compared, and one rank's part of a training."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from slow_links.language_model import GPT, LENGTH, Text, batch, loss_of
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_
from torch.optim import AdamW, Optimizer
from torch.optim.lr_scheduler import LambdaLR

from paropt_hpc.compress import TopK
from paropt_hpc.exchange import Dense, Sparse
from paropt_hpc.torch.hooks import TopKState, topk_hook
from paropt_hpc.torch.muon import muon_and_adamw
from paropt_hpc.torch.periodic_sync import PeriodicSync

WINDOWS, WARMUP = 16, 60  # windows of all ranks together in a step; steps of warm-up
BEFORE = 24  # untimed steps at the start: DDP builds its buckets, PowerSGD starts


Joined = tuple[nn.Module, PeriodicSync | None]  # the forward pass, and what follows each step
Join = Callable[[nn.Module, list[Optimizer]], Joined]


def adamw(model: GPT, lr: float) -> list[Optimizer]:
    """Return AdamW for all parameters."""
    return [AdamW(model.parameters(), lr, betas=(0.9, 0.99), weight_decay=0.1, fused=True)]


def clipped_adamw(model: GPT, lr: float) -> list[Optimizer]:
    """Return AdamW with clipping, which allows DDP a higher rate; local steps do better without."""
    (optimizer,) = adamw(model, lr)

    def clip(*_: object) -> None:
        clip_grad_norm_(model.parameters(), 1.0)

    optimizer.register_step_pre_hook(clip)
    return [optimizer]


def every_step(backend: str, hook: Callable[[dist.ProcessGroup], Any] | None = None) -> Join:
    """Synchronise gradients in every step by DDP."""

    def join(model: nn.Module, optimizers: list[Optimizer]) -> Joined:
        group = dist.group.WORLD if backend == "paropt" else dist.new_group(backend=backend)
        # In one bucket, which is the fastest for a model of this size.
        wrapped = DistributedDataParallel(model, process_group=group, bucket_cap_mb=1000)
        if hook is not None:
            wrapped.register_comm_hook(*hook(group))
        return wrapped, None

    return join


def rarely(**settings: Any) -> Join:
    """Synchronise parameters every few steps."""

    def join(model: nn.Module, optimizers: list[Optimizer]) -> Joined:
        return model, PeriodicSync(model, optimizers, **settings)

    return join


def largest(density: float, values: str | None, scheme: str = "allgather") -> dict[str, Any]:
    """Return an exchange of the largest changes that uses the same scheme over any link."""
    return {"exchange": lambda comm: Sparse(comm, TopK(density, values=values), scheme)}


class Method(NamedTuple):
    """How the ranks train together."""

    optimizers: Callable[[GPT, float], list[Optimizer]]
    join: Join
    rates: tuple[float, ...]  # learning rates to choose from


POWER = every_step(
    "gloo",
    lambda group: (power.PowerSGDState(group, 4, start_powerSGD_iter=10), power.powerSGD_hook),
)
DILOCO = {"exchange": Dense, "outer_lr": 0.7, "outer_momentum": 0.9}
METHODS = {
    "DDP, AdamW": Method(clipped_adamw, every_step("gloo"), (4e-3, 8e-3, 1.6e-2)),
    "DDP, Muon": Method(muon_and_adamw, every_step("gloo"), (6e-3, 1.2e-2, 1.8e-2)),
    "PowerSGD rank 4, AdamW": Method(clipped_adamw, POWER, (4e-3, 8e-3, 1.6e-2)),
    "Top-k 1 % of gradients, AdamW": Method(
        clipped_adamw,
        every_step("paropt", lambda group: (TopKState(0.01, group), topk_hook)),
        (5e-4, 1e-3, 2e-3),
    ),
    "Top-k 1 % of changes, AdamW": Method(
        clipped_adamw, rarely(local_steps=1, **largest(0.01, None)), (6e-3, 1.2e-2, 2.4e-2)
    ),
    "local SGD, AdamW": Method(adamw, rarely(local_steps=8, exchange=Dense), (3e-3, 6e-3, 1.2e-2)),
    "DiLoCo, AdamW": Method(adamw, rarely(local_steps=30, **DILOCO), (7.5e-4, 1.5e-3, 3e-3)),
    "PeriodicSync, AdamW": Method(adamw, rarely(**largest(1 / 16, "two_bit")), (4e-3, 6e-3, 8e-3)),
    "PeriodicSync, AdamW, reselect": Method(
        adamw, rarely(**largest(1 / 8, "two_bit", "reselect")), (6e-3, 1.2e-2)
    ),
    "PeriodicSync, Muon": Method(
        muon_and_adamw, rarely(**largest(0.0767, "sign")), (1.2e-2, 1.8e-2)
    ),
    "PeriodicSync, Muon, 8 steps": Method(
        muon_and_adamw, rarely(local_steps=8, **largest(0.035, "sign")), (1.2e-2, 1.8e-2)
    ),
}


class Training:
    """One rank's part of a training."""

    def __init__(
        self,
        method: Method,
        lr: float,
        seed: int,
        steps: int,
        text: Text,
        windows: int = WINDOWS,
        **model: int,
    ) -> None:
        torch.manual_seed(seed)
        self.model = GPT(text.symbols, **model)
        self.optimizers = method.optimizers(self.model, lr)
        self.forward, self.sync = method.join(self.model, self.optimizers)
        self.schedules = [
            LambdaLR(optimizer, lambda step: schedule(step, steps)) for optimizer in self.optimizers
        ]
        self.windows = windows
        self.text, self.draws = text, torch.Generator().manual_seed(seed)

    def step(self) -> None:
        """Train on this rank's part of the windows; all ranks draw the same ones."""
        starts = torch.randint(len(self.text.train) - LENGTH, (self.windows,), generator=self.draws)
        own = starts[dist.get_rank() :: dist.get_world_size()]
        loss_of(self.forward, batch(self.text.train, own)).backward()
        for optimizer, lr in zip(self.optimizers, self.schedules, strict=True):
            optimizer.step()
            optimizer.zero_grad()
            lr.step()
        if self.sync is not None:
            self.sync.step()

    def run(self, steps: int) -> None:
        """Train for some steps."""
        for _ in range(steps):
            self.step()

    @torch.no_grad()
    def loss(self, text: Tensor) -> float:
        """Return the loss on a whole text; each rank reads a part of it."""
        starts = torch.arange(0, len(text) - LENGTH, LENGTH)
        own = starts[dist.get_rank() :: dist.get_world_size()]
        total = sum(len(part) * loss_of(self.model, batch(text, part)) for part in own.split(16))
        dist.all_reduce(total)
        return total.item() / len(starts)


def schedule(step: int, steps: int) -> float:
    """Return the factor of the learning rate: a linear warm-up, then a cosine down to a tenth."""
    if step < WARMUP:
        return (step + 1) / WARMUP
    return 0.55 + 0.45 * math.cos(math.pi * (step - WARMUP) / max(1, steps - WARMUP))


def learn(training: Training, steps: int, every: int) -> dict[str, Any]:
    """Train; return the final loss for choices, and the reported losses by step."""
    curve = []
    for step in range(1, steps + 1):
        training.step()
        if step % every == 0 or step == steps:
            curve.append((step, training.loss(training.text.report)))
    return {"choose": training.loss(training.text.choose), "curve": curve}
