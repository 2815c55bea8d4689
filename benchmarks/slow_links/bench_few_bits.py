"""Time, memory and bytes of `compress_gradients`, and how well ``bits="auto"`` chooses.

    sudo python benchmarks/slow_links/bench_few_bits.py --json FILE [--parts cost bytes steps]

cost: two ranks of one thread average the gradient of a large model through shared memory, in turns
with a copy of it and with the passes in plain PyTorch. bytes: what leaves a test host, with all
headers. steps: a small GPT at any bits, in turns, in shared memory and between
two test hosts. bench_few_bits_steps.py has the steps to a loss.
"""

import sys
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
import torch.distributed as dist
from harness.launching import bytes_sent, launch, slowest
from harness.results import Result, Runs, runs_parser
from harness.timing import Bench
from slow_links.bench_block_sync import resident
from slow_links.language_model import Text
from slow_links.methods import (
    METHODS,
    SIZES,
    UNLIMITED,
    Method,
    Training,
    clipped_adamw,
    every_step,
    few_bits,
)
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.torch import compress_gradients
from paropt_hpc.torch.compression import lanes

LINKS = {"shared memory": None, "1 Gbit/s": (1e9, 0.0), "100 Mbit/s": (1e8, 0.0)}
TIMED = 12  # steps in a turn; "auto" has chosen after the first, which is not counted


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
    with patch.object(lanes, "is_host", lambda device: False):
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


def count_bytes(millions: int) -> Result:
    """Return the most bytes that a host sends for each parameter and step, by bits."""
    found = {}
    for bits in 2, 3, 4, 8:
        ddp, noise = DistributedDataParallel(Weights(millions)), torch.randn(1_000_000)
        state = compress_gradients(ddp, bits)
        marks = []
        for _ in range(4):
            ddp(noise).backward()
            dist.barrier()
            marks.append((bytes_sent(), state.bytes_sent))
        sent = (slowest((b - a) / 2e6 / millions) for a, b in zip(marks[1], marks[3], strict=True))
        found[bits] = dict(zip(("frames", "payload"), sent, strict=True))
    return {"bytes": found}


def time_steps(repeats: int) -> Result:
    """Return the seconds of a step in every turn by method, and the bits that "auto" has chosen."""
    methods = {"DDP, paropt": Method(clipped_adamw, every_step("paropt")), "DDP": METHODS["DDP"]}
    methods |= {str(bits): Method(clipped_adamw, few_bits(bits)) for bits in ("auto", 8, 4, 3, 2)}
    text = Text.read(None)
    trainings = {name: Training(one, 4e-3, 0, text=text, **SIZES) for name, one in methods.items()}
    calls = {name: partial(training.run, TIMED) for name, training in trainings.items()}
    turns = Bench("steps", repeats, dist.barrier, slowest).measure(calls)
    step_s = {name: [seconds / TIMED for seconds in each] for name, each in turns.items()}
    timed = {"step_s": step_s, "repeats": repeats}
    return timed | {"chosen": trainings["auto"].forward.compression.bits}


def main() -> None:
    """Measure what is not stored yet."""
    parser = runs_parser(__doc__)
    parts = ["cost", "bytes", "steps"]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--links", nargs="+", choices=LINKS, default=list(LINKS))
    parser.add_argument("--repeats", type=int, default=15, help="turns of the steps")
    options = parser.parse_args()
    runs, repeats = Runs(options.json, again=options.again), options.repeats
    if "cost" in options.parts:
        case = {"millions": 124}
        runs.get(case, 2, partial(launch, cost, 2, UNLIMITED, emulated=True, repeats=5, **case))
    for hosts in (2, 4, 16) if "bytes" in options.parts else ():
        runs.get(
            {"hosts": hosts}, hosts, partial(launch, count_bytes, hosts, (1e10, 0), millions=4)
        )
    for link in options.links if "steps" in options.parts else ():
        runs.get({"link": link}, 2, partial(launch, time_steps, 2, LINKS[link], repeats=repeats))


if __name__ == "__main__":
    main()
