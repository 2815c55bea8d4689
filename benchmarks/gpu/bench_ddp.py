"""Time the kernels that compress_gradients and PowerSGD add to a DDP step of GPT-2 small.

mpiexec -n 2 python benchmarks/gpu/bench_ddp.py --json FILE

Two nodes share a GPU. The hooks run beside a short batch, whose own kernels are subtracted. Rank 0
alone times the step of 8,192 tokens with which they are compared.
"""

import os
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
import torch.distributed as dist
from gpu import gpt
from gpu.shared_gpu import as_nodes
from gpu.timing import kernels_us, options_of
from harness.results import options_parser, write
from torch.distributed.algorithms.ddp_comm_hooks import debugging_hooks, powerSGD_hook

from paropt_hpc.exchange.low_rank.schedule import SEARCH_EVERY
from paropt_hpc.torch import compress_gradients

HOOKS = ("4 bits", "1 bit", "PowerSGD")
POWER_SGD_RANK = 4


def with_hook(name: str) -> Any:
    """Return a model in DDP."""
    torch.manual_seed(0)
    with torch.device("cuda"):
        model = torch.nn.parallel.DistributedDataParallel(gpt.Gpt(gpt.GPT2_SMALL), init_sync=False)
    if name == "none":
        model.register_comm_hook(None, debugging_hooks.noop_hook)
    elif name == "PowerSGD":
        state = powerSGD_hook.PowerSGDState(None, POWER_SGD_RANK, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    else:
        bits = int(name.split()[0])
        if compress_gradients(model, bits, start_steps=2).bits != bits:
            raise RuntimeError("compress_gradients leaves the gradients uncompressed")
    return model


def kernels_of(
    model: Any, optimizer: Any, rows: torch.Tensor, batch: int, steps: int = 4
) -> Counter[str]:
    """Return the kernels' times in a training step."""

    def step() -> None:
        optimizer.zero_grad()
        model(rows[torch.randint(len(rows), (batch,))]).backward()
        optimizer.step()

    for _ in range(4):
        step()
    return Counter(kernels_us(step, repeats=steps))


def main() -> None:
    """Measure, and let rank 0 print and write."""
    parser = options_parser(__doc__)
    parser.add_argument("--hooks", nargs="+", default=HOOKS, choices=HOOKS)
    options, comm = options_of(__doc__, parser), as_nodes()
    os.environ["PAROPT_LINK"] = "400Gbit"  # which makes the ranks nodes; NCCL does not notice it
    rows = gpt.text_rows(gpt.GPT2_SMALL, 100_000)[comm.rank :: comm.size].cuda()
    with tempfile.TemporaryDirectory() as folder:
        store = f"file://{comm.transport.mpi.bcast(folder)}/store"
        dist.init_process_group("nccl", store, rank=comm.rank, world_size=comm.size)
        model = with_hook("none")
        optimizer = gpt.adamw(model, 1e-4)
        whole = kernels_of(model.module, optimizer, rows, 8) if comm.rank == 0 else None
        comm.barrier()
        plain, added = kernels_of(model, optimizer, rows, 1), {}
        for name in options.hooks:
            model = with_hook(name)
            steps = SEARCH_EVERY if name == "1 bit" else 4  # one of them does more
            found = kernels_of(model, gpt.adamw(model, 1e-4), rows, 1, steps)
            added[name] = dict((found - plain).most_common())
        dist.destroy_process_group()
        comm.barrier()
    if whole:
        for name, kernels in added.items():
            total = sum(kernels.values())
            print(f"{name:9} adds {total:6.0f} us, {total / whole.total():.1%} of the step")
        write(options.json, {"step_us": whole.total(), "added_us": added})


if __name__ == "__main__":
    main()
