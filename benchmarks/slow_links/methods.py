"""The ways to train the small GPT that are compared, and one rank's part of a training."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from harness.network_namespaces import set_own_rate
from slow_links.language_model import GPT, LENGTH, Text, batch, loss_of, loss_of_rank
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_
from torch.optim import AdamW, Optimizer
from torch.optim.lr_scheduler import LambdaLR

from paropt_hpc.torch import PeriodicSync, compress_gradients
from paropt_hpc.torch.hooks import TopKState, topk_hook

SIZES = {"steps": 800, "windows": 8, "width": 96, "blocks": 2}  # windows of all ranks in a step
RACE = {"steps": 800, "windows": 16, "width": 192, "blocks": 4}  # of the GPT on two hosts
RACED = ["DDP", "float16", "PowerSGD 4", "PowerSGD 8", "PowerSGD 16", "PeriodicSync"]
RACED += ["4 bits", "1 bits", "0.5 bits"]
UNLIMITED = 8e11, 0.0  # an emulated link that only makes each rank a node
WARMUP = 60  # steps
DENSE = 2  # steps at the start of PowerSGD
ONE_BUCKET = 1000  # MB
# By default malloc returns the large tensors of one host to the system, which costs it 4 %.
KEEP_MEMORY = dict.fromkeys(("MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_"), str(1 << 30))
# All ranks begin with equal weights, which `PeriodicSync` does not broadcast either.
unsynced_ddp = partial(DistributedDataParallel, init_sync=False)

Joined = tuple[nn.Module, PeriodicSync | None]  # the forward pass, and what follows each step
Join = Callable[[nn.Module, list[Optimizer]], Joined]


def change_link(mbit: int) -> None:
    """Give all links this rate, and fill them for a moment so that TCP finds it."""
    set_own_rate(1e6 * mbit)
    dist.all_reduce(torch.zeros(5_000 * mbit))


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


def every_step(
    backend: str, hook: Callable[[dist.ProcessGroup], Any] | None = None, bucket_mb: int = 1
) -> Join:
    """Synchronise gradients in every step by DDP; small buckets overlap the backward pass."""

    def join(model: nn.Module, optimizers: list[Optimizer]) -> Joined:
        group = dist.group.WORLD if backend == "paropt" else dist.new_group(backend=backend)
        wrapped = unsynced_ddp(model, process_group=group, bucket_cap_mb=bucket_mb)
        if hook is not None:
            wrapped.compression, function = hook(group)
            wrapped.register_comm_hook(wrapped.compression, function)
        return wrapped, None

    return join


def few_bits(bits: float | str, **options: int) -> Join:
    """Synchronise gradients in every step, in so many bits."""

    def join(model: nn.Module, optimizers: list[Optimizer]) -> Joined:
        wrapped = unsynced_ddp(model)
        wrapped.compression = compress_gradients(wrapped, bits, **options)
        return wrapped, None

    return join


def periodically(model: nn.Module, optimizers: list[Optimizer]) -> Joined:
    """Synchronise parameters by `PeriodicSync` at its defaults."""
    return model, PeriodicSync(model, optimizers)


class Method(NamedTuple):
    """How the ranks train together."""

    optimizers: Callable[[GPT, float], list[Optimizer]]
    join: Join


def power_sgd(rank: int) -> Join:
    """Synchronise gradients by PyTorch's PowerSGD, after the fewest dense steps that it allows."""

    def hook(group: dist.ProcessGroup) -> tuple[Any, Any]:
        return power.PowerSGDState(group, rank, DENSE), power.powerSGD_hook

    # Its callbacks start collectives, which gloo would get in any order from several buckets.
    return every_step("gloo", hook, ONE_BUCKET)


METHODS = {
    **{f"{bits} bits": Method(clipped_adamw, few_bits(bits)) for bits in (4, 2, 1, 0.5)},
    **{f"PowerSGD {rank}": Method(clipped_adamw, power_sgd(rank)) for rank in (2, 4, 8, 16, 32)},
    "PeriodicSync": Method(adamw, periodically),
    "float16": Method(clipped_adamw, every_step("gloo", lambda group: (group, fp16_compress_hook))),
    "DDP": Method(clipped_adamw, every_step("gloo")),
    "no exchange": Method(clipped_adamw, every_step("gloo", lambda group: (group, noop_hook))),
    "alone": Method(clipped_adamw, lambda model, _: (model, None)),
    "Top-k": Method(
        clipped_adamw,
        every_step("paropt", lambda group: (TopKState(group=group), topk_hook), ONE_BUCKET),
    ),
}


class Training:
    """One rank's part of a training; `places` has rank and ranks of each share that it computes."""

    def __init__(
        self,
        method: Method,
        lr: float,
        seed: int,
        steps: int,
        text: Text,
        windows: int,
        make: Callable[..., nn.Module] = GPT,
        **model: int,
    ) -> None:
        torch.manual_seed(seed)
        self.model = make(text.symbols, **model)
        self.optimizers = method.optimizers(self.model, lr)
        self.forward, self.sync = method.join(self.model, self.optimizers)
        self.schedules = [
            LambdaLR(optimizer, lambda step: schedule(step, steps)) for optimizer in self.optimizers
        ]
        self.windows, self.places = windows, [(dist.get_rank(), dist.get_world_size())]
        self.text, self.draws = text, torch.Generator().manual_seed(seed)

    def step(self) -> None:
        """Train on this rank's part of the windows; all ranks draw the same ones."""
        starts = torch.randint(len(self.text.train) - LENGTH, (self.windows,), generator=self.draws)
        for place in self.places:
            loss = loss_of_rank(self.forward, self.text.train, starts, *place)
            (loss / len(self.places)).backward()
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
def loss_on(model: nn.Module, text: Tensor) -> float:
    """Return the loss on a whole text; each rank reads a part of it."""
    starts = torch.arange(0, len(text) - LENGTH, LENGTH)
    own = starts[dist.get_rank() :: dist.get_world_size()]
    total = sum(len(part) * loss_of(model, batch(text, part)) for part in own.split(16))
    dist.all_reduce(total)
    return total.item() / len(starts)


def schedule(step: int, steps: int, warmup: int = WARMUP) -> float:
    """Return the factor of the learning rate: a linear warm-up, then a cosine down to a tenth."""
    if step < warmup:
        return (step + 1) / warmup
    return 0.55 + 0.45 * math.cos(math.pi * (step - warmup) / max(1, steps - warmup))
