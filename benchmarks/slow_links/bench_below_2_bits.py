"""Work, memory and bytes of `compress_gradients` below 2 bits, after its warm-up.

    sudo python benchmarks/slow_links/bench_below_2_bits.py --json FILE [--parts cost threads]

cost: two ranks of one thread average gradients with the shapes of GPT-2 through shared memory, in
turns with a copy of them. threads: one process does a rank's work, on one thread and on two in
turns. bytes: what leaves a test host for a GPT of a million parameters, with all headers.
bench_few_bits_steps.py has the steps to a loss.
"""

import math
import sys
import time
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
import torch.distributed as dist
from harness.launching import bytes_sent, launch, seconds, slowest
from harness.results import Result, Runs, runs_parser
from slow_links.bench_block_sync import resident
from slow_links.language_model import GPT, LENGTH, loss_of
from slow_links.methods import UNLIMITED
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.exchange.top_k.operations import Operations
from paropt_hpc.exchange.top_k.plan import BITS
from paropt_hpc.exchange.top_k.rehearsal import rehearsal
from paropt_hpc.exchange.top_k.schedule import SEARCH_EVERY
from paropt_hpc.kernels.backend import native_module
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
    settle = compress_gradients(ddp, bits, start_steps=1)._averager.settle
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


def threads() -> Result:
    """Return the seconds of the work at one bit by the threads, in chunks of the usual size."""
    chunks = [[(50257 // 6, 768)]] * 6 + [BLOCK] * 12
    sizes = [sum(map(math.prod, shapes)) for shapes in chunks]
    noise, gradient = torch.randn(sum(sizes) + SEARCH_EVERY + 1), torch.ones(sum(sizes))
    calls = {count: [rehearsal(Operations(), shapes) for shapes in chunks] for count in (1, 2)}
    found = dict.fromkeys(calls, 0.0)
    for step in range(1 + SEARCH_EVERY):
        for count, own in calls.items():
            gradient.copy_(noise[step:][: len(gradient)])
            native_module().set_openmp_threads(count)
            began = time.perf_counter()
            for call, chunk in zip(own, gradient.split(sizes), strict=True):
                call(chunk.numpy())
            found[count] += (time.perf_counter() - began) / SEARCH_EVERY if step else 0
    return {"step_s": found}


def count_bytes() -> Result:
    """Return the most bytes that a host sends for each parameter and step, by bits."""
    found, steps = {}, 8
    for bits in BITS:
        ddp, marks = DistributedDataParallel(GPT(100, width=144, blocks=4)), []
        state = compress_gradients(ddp, bits, start_steps=1)
        for count in 2, steps:
            for _ in range(count):
                loss_of(ddp, torch.randint(100, (2, 1, LENGTH))).backward()
            state._averager.settle()
            dist.barrier()
            marks.append((bytes_sent(), state.bytes_sent))
        n = sum(one.numel() for one in ddp.parameters())
        sent = (slowest((b - a) / steps / n) for a, b in zip(*marks, strict=True))
        found[bits] = dict(zip(("frames", "payload"), sent, strict=True))
    return {"parameters": n, "bytes": found}


def main() -> None:
    """Measure what is not stored yet."""
    parser, parts = runs_parser(__doc__), ["cost", "threads", "bytes"]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    for bits in BITS if "cost" in options.parts else ():
        measure = partial(launch, cost, 2, UNLIMITED, emulated=True, bits=bits, repeats=1)
        runs.get({"bits": bits}, 2, measure)
    if "threads" in options.parts:
        runs.get({"threads": [1, 2]}, 1, threads)
    for hosts in (2, 4, 8, 16) if "bytes" in options.parts else ():
        runs.get({"hosts": hosts}, hosts, partial(launch, count_bytes, hosts, (1e10, 0)))


if __name__ == "__main__":
    main()
