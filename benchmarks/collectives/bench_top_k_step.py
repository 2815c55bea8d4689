"""The time of a step of Top-k, with 10 million entries.

    python benchmarks/collectives/bench_top_k_step.py --json FILE

Two ranks, each a node, time a step in place and a copy in turns, after the warm-up. Every call gets
another gradient.
"""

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


def main() -> None:
    """Measure and print."""
    options = options_parser(__doc__).parse_args()
    times = []
    for n in 10**4, 10**5, 10**6, ENTRIES:
        medians = launch(time_steps, 2, with_torch=False, n=n, names=list(OPTIONS))
        times.append({"entries": n} | medians)
        print(times[-1])
    write(options.json, {"seconds": times}, 2)


if __name__ == "__main__":
    main()
