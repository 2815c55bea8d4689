"""The time of the two calls of ``method="gossip"``, over that of a step of plain mixing.

    python benchmarks/collectives/bench_tracked_step.py [--lengths 100000 1000000]

Two ranks with one thread each count as nodes. The two take turns on float32 in place, and the
inputs are rewritten before each step. bench_step_threads.py has the gain of further threads.
"""

import argparse
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch, slowest
from harness.results import Result

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

WARM_UP, STEPS = 16, 48


def seconds(call: Callable[[], object]) -> float:
    """Return the time of a call on the slowest rank; collective."""
    slowest(0)  # the ranks begin together
    began = time.perf_counter()
    call()
    return slowest(time.perf_counter() - began)


def time_steps(n: int) -> Result:
    """Return the median seconds of each; collective."""
    from mpi4py import MPI

    with Communicator(MPI.COMM_WORLD, node_size=1) as comm:
        plain = Averager(comm, topology="mesh", bits=4, hierarchical=True)
        gossip = Averager(comm, method="gossip")
        noise = np.random.default_rng(comm.rank).standard_normal(2 * n, np.float32)
        mixed, params, gradient = np.ones((3, n), np.float32)
        mix, second = partial(plain, mixed, out=mixed), partial(gossip, params, out=params)
        first = partial(gossip.gradients, gradient, at=params, out=gradient)
        times: dict[str, list[float]] = {"plain": [], "first": [], "second": []}
        for step in range(WARM_UP + STEPS):
            fresh = noise[37 * step % n :][:n]
            mixed -= 1e-3 * fresh
            times["plain"].append(seconds(mix))
            gradient[:] = fresh
            times["first"].append(seconds(first))
            params -= 1e-3 * gradient
            times["second"].append(seconds(second))
        found = {name: median(each[WARM_UP:]) for name, each in times.items()}
        return found | {"form": gossip.report().form}


def main() -> None:
    """Print a line for each length."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lengths", nargs="+", type=int, default=[10**5, 10**6, 10**7])
    for n in parser.parse_args().lengths:
        row = launch(time_steps, 2, with_torch=False, n=n)
        times = ", ".join(
            f"{name} {1e3 * row[name]:.3f} ms" for name in ("plain", "first", "second")
        )
        ratio = (row["first"] + row["second"]) / row["plain"]
        print(f"{n:,} entries: {times}; ratio {ratio:.2f} in the form {row['form']!r}")


if __name__ == "__main__":
    main()
