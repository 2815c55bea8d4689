"""The time and the memory of a step of Top-k, with 10 million entries.

    python benchmarks/collectives/bench_top_k_step.py --json FILE

Two ranks, each a node, time a step in place and a copy in turns, after the warm-up. Every call gets
another gradient. Memory is the growth of the resident peak in the first steps, in gradients; pages
that the ranks of a node share count for each of them.
"""

import resource
import sys
import time
from functools import partial
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch, slowest
from harness.results import Result, options_parser, write

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

ENTRIES = 10_000_000
OPTIONS = {"options": {"density": 0.04, "bits": 2, "hierarchical": True}}
OPTIONS["method"] = {"method": "topk"}


def time_steps(n: int, names: list[str]) -> Result:
    """Return the median seconds of a copy, and of each Top-k."""
    from mpi4py import MPI

    comm, rng = (
        Communicator(MPI.COMM_WORLD, node_size=1),
        np.random.default_rng(MPI.COMM_WORLD.rank),
    )
    noise, (gradient, other) = rng.standard_normal(n + 10**6, "f4"), np.ones((2, n), "f4")
    calls = {"copy": partial(np.copyto, other, gradient)}
    for name in names:
        calls[name] = partial(Averager(comm, **OPTIONS[name]), gradient, out=gradient)

    def timed(call: partial) -> float:
        gradient[:] = noise[rng.integers(10**6) :][:n]
        comm.barrier()
        began = time.perf_counter()
        call()
        return slowest(time.perf_counter() - began)

    turns = [list(map(timed, calls.values())) for _ in range(100 + ENTRIES // n)][60:]
    return dict(zip(calls, map(median, zip(*turns, strict=True)), strict=True))


def peak_of_node(name: str, node_size: int) -> float:
    """Return the gradients of memory that the largest node takes."""
    from mpi4py import MPI

    comm = Communicator(MPI.COMM_WORLD, node_size=node_size, timeout=0)
    gradient = np.random.default_rng(comm.rank).standard_normal(ENTRIES, "f4")
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    average = Averager(comm, **OPTIONS[name])
    for _ in range(2):
        average(gradient, out=gradient)
    grown = comm.gather_scalars(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before)
    return 1024 * np.add.reduceat(grown, range(0, comm.size, node_size)).max() / gradient.nbytes


def main() -> None:
    """Measure and print."""
    options, run = options_parser(__doc__).parse_args(), partial(launch, with_torch=False)
    times, peaks = [], []
    for n in 10**4, 10**5, 10**6, ENTRIES:
        times.append({"entries": n} | run(time_steps, 2, n=n, names=list(OPTIONS)))
        print(times[-1])
    for name, ranks, size in ("options", 4, 1), ("method", 4, 1), ("method", 49, 16):
        peak = run(peak_of_node, ranks, name=name, node_size=size)
        peaks.append({"name": name, "ranks": ranks, "node_size": size, "gradients": peak})
        print(peaks[-1])
    write(options.json, {"seconds": times, "peaks": peaks}, [2, 4, 49])


if __name__ == "__main__":
    main()
