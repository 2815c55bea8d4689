"""Measure the bubble of a 1F1B pipeline: the share of a step in which a stage does not compute.

    mpiexec -n 2 python benchmarks/training/bench_pipeline.py --json FILE

Every rank is a stage bound to one core, and all stages are equal. Pipelined steps take turns with
the same forward and backward passes without a schedule. The difference is the bubble and any other
cost of the schedule.
"""

import os
import sys
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))


import torch
import torch.distributed as dist
from harness.results import write
from harness.timing import Bench, arguments
from mpi4py import MPI
from torch import nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B

MICROBATCHES = (2, 4, 8, 16)
SHAPE = (4, 64, 256)  # of a microbatch: samples, words, width


def loss_of(output: torch.Tensor, _: torch.Tensor | None = None) -> torch.Tensor:
    """Return a simple loss."""
    return output.square().mean()


def step_of(model: nn.Module, pieces: int) -> Callable[[], object]:
    """Return this rank's part of a step."""
    rank, last = dist.get_rank(), dist.get_world_size() - 1
    stage = PipelineStage(model, rank, last + 1, torch.device("cpu"))
    schedule = Schedule1F1B(stage, pieces, loss_fn=loss_of)
    batch = torch.randn(pieces * SHAPE[0], *SHAPE[1:])
    given = [batch] if rank == 0 else []
    return lambda: schedule.step(*given, target=batch if rank == last else None)


def work_of(model: nn.Module, pieces: int) -> Callable[[], object]:
    """Return the forward and backward passes of the same step."""
    piece = torch.randn(SHAPE, requires_grad=dist.get_rank() > 0)

    def work() -> None:
        for _ in range(pieces):
            loss_of(model(piece)).backward()

    return work


def measure(bench: Bench) -> list[dict[str, float]]:
    """Return the bubble for every number of microbatches, by formula and measured."""
    layer = nn.TransformerEncoderLayer(SHAPE[2], 4, 1024, dropout=0, batch_first=True)
    model, stages = nn.TransformerEncoder(layer, 2), dist.get_world_size()
    rows = []
    for pieces in MICROBATCHES:
        calls = {"1F1B": step_of(model, pieces), "work": work_of(model, pieces)}
        found = bench.case(f"{pieces} microbatches", calls, {}, moved=1)
        formula = (stages - 1) / (pieces + stages - 1)
        measured = 1 - found["work"].median_s / found["1F1B"].median_s
        rows.append({"microbatches": pieces, "formula": formula, "measured": measured})
    return rows


def main() -> None:
    """Measure on the ranks started."""
    options = arguments(__doc__).parse_args()
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[MPI.COMM_WORLD.Get_rank() % len(cores)]})
    torch.set_num_threads(1)
    dist.init_process_group("paropt")
    bench = Bench(
        "pipeline",
        options.repeats,
        synchronise=MPI.COMM_WORLD.Barrier,
        slowest=lambda seconds: MPI.COMM_WORLD.allreduce(seconds, MPI.MAX),
        quiet=dist.get_rank() > 0,
    )
    rows = measure(bench)
    if dist.get_rank() == 0:
        write(options.json, {"subject": "pipeline", "rows": rows})
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
