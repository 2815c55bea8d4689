"""Time and memory of `compress_gradients` at one bit, after its warm-up.

    python benchmarks/slow_links/bench_below_2_bits.py --json FILE

Two ranks of one thread average gradients with the shapes of GPT-2 through shared memory, in turns
with a copy of them. bench_few_bits_steps.py has the steps to a loss.
"""

import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
import torch.distributed as dist
from harness.launching import launch, seconds
from harness.memory import resident
from harness.results import Result, Runs, runs_parser
from slow_links.methods import UNLIMITED
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.exchange.low_rank.schedule import SEARCH_EVERY
from paropt_hpc.torch import compress_gradients

BLOCK = [(768, 2304), (2304,), (768, 768), (768, 3072), (3072,), (3072, 768), *[(768,)] * 6]
GPT2 = [(50257, 768), (1024, 768), *BLOCK * 12, (768,), (768,)]


class Weights(nn.Module):
    """Parameters with the shapes of GPT-2, whose gradients are noise."""

    def __init__(self) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.ones(shape) for shape in GPT2)

    def forward(self, noise: torch.Tensor) -> torch.Tensor:
        """Return a loss whose gradient for each tensor is the start of the noise."""
        return sum(one.flatten() @ noise[: one.numel()] for one in self.weights)


def cost(bits: float, repeats: int) -> Result:
    """Return the seconds of all of the hook's work in a step, of a copy, and the extra bytes."""
    torch.manual_seed(dist.get_rank())
    ddp = DistributedDataParallel(Weights(), gradient_as_bucket_view=True)
    n = sum(one.numel() for one in ddp.parameters())
    noise = torch.randn(n + SEARCH_EVERY * repeats)
    for _ in range(2):
        ddp(noise).backward()
    before = resident("VmRSS")
    settle = compress_gradients(ddp, bits, start_steps=1).averager.settle
    for _ in range(3):
        ddp(noise).backward()
    settle()
    extra, buckets = (resident("VmRSS") - before) / n, ddp.reducer._get_zeros_like_grad_buckets()
    buffers = [one.buffer().numpy() for one in buckets]

    source, target = noise[:n].numpy(), torch.ones(n).numpy()

    def turn(shift: int) -> list[float]:
        """Time one large copy, which is faster than one for each bucket, and a new gradient."""
        for buffer, new in zip(buffers, noise[shift:][:n].split([*map(len, buffers)]), strict=True):
            buffer[:] = new.numpy()
        return [seconds(partial(target.__setitem__, slice(None), source)), seconds(average)]

    def average() -> None:
        for future in [ddp.reducer._run_comm_hook(one) for one in buckets]:
            future.wait()
        settle()  # the Top-k entries travel after the step

    turns = torch.tensor([turn(shift) for shift in range(SEARCH_EVERY * repeats)])
    copies, steps = turns.view(repeats, -1, 2).mean(1).T.tolist()  # one in each has more work
    return {"parameters": n, "seconds": {"copy": copies, "step": steps}, "extra_bytes": extra}


def main() -> None:
    """Measure what is not stored yet."""
    options, case = runs_parser(__doc__).parse_args(), {"bits": 1}
    runs = Runs(options.json, again=options.again)
    runs.get(case, 2, partial(launch, cost, 2, UNLIMITED, emulated=True, repeats=1, **case))


if __name__ == "__main__":
    main()
