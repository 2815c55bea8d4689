"""``paropt bench``: what our kernels and collectives gain on this machine."""

import math
import time
from pathlib import Path
from typing import Annotated

import typer

from paropt_hpc.cli import console
from paropt_hpc.comm import world
from paropt_hpc.errors import ConfigError, install_hint
from paropt_hpc.experiments.bench import output
from paropt_hpc.experiments.bench.run import run_bench

__all__ = ["bench_command"]


def bench_command(
    folder: Annotated[
        Path | None,
        typer.Option("--dir", help="Folder of the results; by default runs/bench-DATE-TIME."),
    ] = None,
    seconds: Annotated[float, typer.Option(help="Approximate time limit.")] = 60,
) -> None:
    """Benchmark the collectives and kernels against this machine's MPI and NumPy.

    All-reduce, gossip and the sparse all-reduce are swept from 8 bytes to 64 MB. Each kernel is
    timed with one thread and with all of the rank's threads, next to a memory copy. If every rank
    has a GPU, all-reduce, Top-k and index encoding are also timed there, and the kernels of
    compress_gradients are checked and compared with plain PyTorch. Writes tables, a chart and JSON.

    The baselines are MPI's Allreduce for all-reduce, Sendrecv or Allgather plus NumPy for gossip
    and the sparse all-reduce, a bfloat16 conversion for 4-bit quantization, and NumPy for the other
    kernels (without encoding, for those of PeriodicSync).
    """
    folder = folder or Path("runs", time.strftime("bench-%Y%m%d-%H%M%S"))
    with world() as comm:
        with comm.raise_on_all_ranks():
            if not 0 < seconds < math.inf:
                raise ConfigError(f"--seconds must be positive and finite, got {seconds:g}")
            if comm.network:
                raise ConfigError("PAROPT_LINK slows our collectives but not MPI's; unset it")
            if comm.rank == 0:
                output.prepare(folder)
                console.note(f"measuring for up to about {seconds:g} s")
        measured = run_bench(comm, seconds)
    if comm.rank == 0:
        console.line(output.text_of(measured))
        if not output.save(measured, folder):
            console.line(f"no chart without matplotlib: {install_hint('matplotlib')}")
        console.line(f"results in {folder}")
