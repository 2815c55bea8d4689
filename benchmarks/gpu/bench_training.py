"""Count the extra steps of each method of Averager on a GPT of 23 million parameters.

mpiexec -n 12 python benchmarks/gpu/bench_training.py --json FILE

Each four ranks are the nodes of one seed, and all share a GPU. Two dense trainings of different
lengths convert the held-out loss of a method into the steps that dense training needs for it. All
trainings of a seed have the same batches and peak rate.
"""

import math
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
from gpu import gpt
from gpu.shared_gpu import as_nodes
from gpu.timing import options_of
from harness.results import Result, options_parser, write
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

METHODS = ("quantized", "topk", "gossip")
NODES = 4
BATCH, RATE, WARM_UP, DECAY = 64, 1e-3, 100, 0.3  # the last is a share of the steps
SHORTER = 0.9  # the second dense training, over the first
HELD_OUT = 512  # rows


def train(
    rows: torch.Tensor, seed: int, steps: int, average: Averager | None, gossips: bool
) -> float:
    """Return the held-out loss; without an Averager, this rank trains alone on whole batches."""
    torch.manual_seed(seed)
    held, rows = rows[:HELD_OUT], rows[HELD_OUT:]
    batches = rows[torch.randperm(len(rows))[: steps * BATCH]].split(BATCH)
    model = gpt.Gpt(gpt.GPT_23M).to(rows.device)
    optimizer = gpt.adamw(model, RATE)
    for step, batch in enumerate(batches):
        factor = min((step + 1) / WARM_UP, 1, (steps - step) / (DECAY * steps))
        optimizer.param_groups[0]["lr"] = factor * RATE
        optimizer.zero_grad()
        model(batch.chunk(average.comm.size)[average.comm.rank] if average else batch).backward()
        if average:
            average.gradients(model)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if average and gossips:
            average(model, out=model)
    if average:
        average.finish(model, out=model)
    with torch.no_grad():
        return torch.stack([model(batch) for batch in held.split(BATCH)]).mean().item()


def dense_losses(comm: Communicator, rows: torch.Tensor, seed: int, steps: int) -> list[float]:
    """Return the losses of the whole and of the shorter training, which two ranks run."""
    lengths = steps, round(SHORTER * steps)
    own = train(rows, seed, lengths[comm.rank], None, False) if comm.rank < 2 else 0.0
    return comm.gather_scalars(own)[:2].tolist()


def run_of(comm: Communicator, rows: torch.Tensor, seed: int, steps: int, method: str) -> Result:
    """Train with a method."""
    average, sent = Averager(comm, method=method), comm.traffic.bytes_sent
    loss = train(rows, seed, steps, average, method == "gossip")
    sent, report = comm.traffic.bytes_sent - sent, average.report()
    return {"method": method, "seed": seed, "loss": loss, "bytes_sent": sent, "form": report.form}


def extra_steps(loss: float, whole: float, shorter: float) -> float:
    """Return the share of further steps; the loss is taken to be linear in their logarithm."""
    return math.expm1((loss - whole) / (shorter - whole) * -math.log(SHORTER))


def main() -> None:
    """Train, and let rank 0 print and write after each method."""
    parser = options_parser(__doc__)
    parser.add_argument("--methods", nargs="+", default=METHODS, choices=METHODS)
    parser.add_argument("--first-seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=600)
    options, world, began = options_of(__doc__, parser), MPI.COMM_WORLD, time.perf_counter()
    if world.size % NODES:
        parser.error(f"each seed needs {NODES} ranks, but there are {world.size}")
    seed, steps, runs = options.first_seed + world.rank // NODES, options.steps, []
    comm = as_nodes(world.Split(world.rank // NODES))
    tokens = (steps * BATCH + HELD_OUT) * (gpt.GPT_23M.context + 1)
    rows = gpt.text_rows(gpt.GPT_23M, tokens).cuda()
    if rows.numel() < tokens:
        sys.exit(f"the text has {rows.numel()} tokens, but {tokens} are needed; lower --steps")
    dense = dense_losses(comm, rows, seed, steps)
    for method in options.methods:
        run = run_of(comm, rows, seed, steps, method) | {"dense_losses": dense}
        run["extra_steps"] = extra_steps(run["loss"], *dense)
        runs += (new := world.allgather(run)[::NODES])
        if world.rank == 0:
            print(f"after {time.perf_counter() - began:.0f} s:", *new, sep="\n", flush=True)
            write(options.json, {"steps": steps, "rows": runs})


if __name__ == "__main__":
    main()
