"""Time and memory of `compress_gradients` at 4 bits.

    python benchmarks/slow_links/bench_few_bits.py --json FILE

Two ranks of one thread average the gradient of a large model through shared memory, in turns with a
copy of it and with the passes in plain PyTorch. bench_few_bits_steps.py has the steps to a loss.
"""

import sys
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
import torch.distributed as dist
from harness.launching import launch, slowest
from harness.memory import resident
from harness.results import Result, Runs, runs_parser
from harness.timing import Bench
from slow_links.methods import UNLIMITED
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.torch import compress_gradients
from paropt_hpc.torch.compression import streams


class Weights(nn.Module):
    """Tensors of a million entries, whose gradients are given."""

    def __init__(self, millions: int) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.ones(1_000_000) for _ in range(millions))

    def forward(self, gradient: torch.Tensor) -> torch.Tensor:
        """Return a loss with this gradient for each tensor."""
        return sum(weight @ gradient for weight in self.weights)


def cost(millions: int, repeats: int) -> Result:
    """Return the seconds of all of the hook's work in a step, of a copy, and the extra bytes."""
    model, noise = Weights(millions), torch.randn(1_000_000)
    ddp = DistributedDataParallel(model, gradient_as_bucket_view=True)

    def backward(ddp: nn.Module) -> None:
        for _ in range(2):
            ddp(noise).backward()

    backward(ddp)
    before = resident("VmRSS")
    compress_gradients(ddp, 4)
    backward(ddp)
    extra = (resident("VmRSS") - before) / millions / 1e6
    plain = DistributedDataParallel(Weights(millions), gradient_as_bucket_view=True)
    with patch.object(streams, "is_host", lambda device: False):
        compress_gradients(plain, 4)
    backward(plain)
    source, target = (torch.ones(millions * 1_000_000).numpy() for _ in range(2))
    calls = {"copy": lambda: target.__setitem__(slice(None), source)}
    calls |= {"fused": all_buckets(ddp), "plain PyTorch": all_buckets(plain)}
    times = Bench("cost", repeats, dist.barrier, slowest).measure(calls)
    return {"seconds": {name: list(each) for name, each in times.items()}, "extra_bytes": extra}


def all_buckets(ddp: Any) -> Any:
    """Return a function that runs the hook on all buckets, as DDP does in a backward pass."""
    buckets = ddp.reducer._get_zeros_like_grad_buckets()
    for bucket in buckets:
        bucket.buffer().normal_()
    return lambda: [one.wait() for one in [ddp.reducer._run_comm_hook(each) for each in buckets]]


def main() -> None:
    """Measure what is not stored yet."""
    options, case = runs_parser(__doc__).parse_args(), {"millions": 124}
    runs = Runs(options.json, again=options.again)
    runs.get(case, 2, partial(launch, cost, 2, UNLIMITED, emulated=True, repeats=5, **case))


if __name__ == "__main__":
    main()
