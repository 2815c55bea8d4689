"""Check the simulated clock: time `minimize` on 32 real ranks, with evaluations that sleep.

    python benchmarks/search/bench_search_ranks.py --json FILE

Sleeping lets the ranks outnumber the cores. Each search for the minimum of a sphere also runs on
the simulated clock. Starting the ranks is not timed.
"""

import logging
import math
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch
from harness.results import Result, options_parser, write
from search import simulated_clock as clock

from paropt_hpc import minimize
from paropt_hpc.comm import Communicator, world

TARGET = 1e-2
CASES = [
    *((clock.CONSTANT, solver) for solver in ("default", "parallel")),
    *((clock.LOG_NORMAL, solver) for solver in ("default", "asynchronous")),
]


def sphere(x: np.ndarray) -> np.ndarray:
    """Return the squared distances of points from (1, ..., 1)."""
    return ((x - 1) ** 2).sum(axis=-1)


def real(comm: Communicator, task: clock.Task, solver: str, mean_s: float) -> float:
    """Return the time of a search until the target, in mean evaluations; collective."""
    rng, reached = np.random.default_rng([task.seed, comm.rank]), []

    def f(x: np.ndarray) -> float:
        time.sleep(mean_s * task.duration(x[0], rng))
        if (value := float(sphere(x))) <= TARGET:
            reached.append(time.perf_counter())
        return value

    comm.barrier()
    began = time.perf_counter()
    minimize(
        f, [(-clock.BOUND, clock.BOUND)] * clock.VARIABLES, seed=task.seed, target=TARGET,
        method="ipop-cmaes" if solver == "default" else "auto",
        parallel=None if solver == "default" else comm.size,
        asynchronous=solver == "asynchronous", comm=comm,
    )  # fmt: skip
    return float(comm.gather_scalars(min(reached, default=math.inf) - began).min()) / mean_s


def simulated(task: clock.Task, solver: str, ranks: int) -> float | None:
    """Return the same on the simulated clock."""
    if solver == "asynchronous":
        course = clock.asynchronous(task, ranks)
    else:
        sizing = (None, "ipop-cmaes") if solver == "default" else (ranks, "auto")
        search = clock.generations(task, *sizing)
        course = clock.waiting(task, search, ranks)
    return clock.time_to([course], [TARGET], 1, math.inf)


def measure(seeds: int, mean_s: float) -> list[Result]:
    """Return the rows of all cases, which are complete on rank 0; collective."""
    logging.disable(logging.WARNING)  # of the default's idle ranks
    rows = []
    with world() as comm:
        minimize(sphere, [(0, 1)], evaluations=10, comm=comm)  # imports the modules
        for seed in range(seeds):
            for durations, solver in CASES:
                task = clock.Task(sphere, 1.0, durations, seed)
                rows.append({"solver": solver, "durations": durations, "seed": seed})
                rows[-1]["real"] = real(comm, task, solver, mean_s)
                if comm.rank == 0:
                    rows[-1]["simulated"] = simulated(task, solver, comm.size)
    return rows


def main() -> None:
    """Start the job, and print its rows."""
    parser = options_parser(__doc__)
    parser.add_argument("--ranks", type=int, default=32)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=0.1, help="of a mean evaluation")
    options = parser.parse_args()
    about = {"seeds": options.seeds, "mean_s": options.seconds}
    rows = launch(measure, options.ranks, with_torch=False, **about)
    print(*rows, sep="\n")
    write(options.json, about | {"target": TARGET, "rows": rows}, options.ranks)


if __name__ == "__main__":
    main()
