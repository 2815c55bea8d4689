"""Time a complete search on 1 to 16 ranks, with evaluations that sleep.

    python benchmarks/search/bench_search_ranks.py --json FILE

Sleeping lets the ranks outnumber the cores. Evaluations take either a constant time, or one that
varies with the point. Static and dynamic scheduling alternate within one job per rank count, and
all runs must find the same best value. Starting the ranks is not timed.
"""

import argparse
import json
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import run_ranks
from harness.results import Result, options_parser, write

from paropt_hpc.comm import Communicator, world
from paropt_hpc.metaheuristics import Budget, ManagerWorker, RowSplit, Search, Space, make

RANKS = [1, 2, 4, 8, 16]
POPULATION, GENERATIONS, VARIABLES, MEAN_S, REPEATS = 64, 2, 10, 0.02, 3
SPREADS = 0.0, 0.9  # the largest deviation of an evaluation from the mean time, as a fraction
EVALUATORS = {"static": RowSplit, "dynamic": ManagerWorker}


def objective(spread: float, row: np.ndarray) -> float:
    """Sleep for a time that depends only on the point, and return its sum of squares."""
    value = float(row @ row)
    uniform = 1e6 * value % 1
    time.sleep(MEAN_S * (1 + spread * (2 * uniform - 1)))
    return value


def time_search(comm: Communicator, spread: float, scheduling: str) -> Result:
    """Run one search, and return its time on the slowest rank; collective."""
    algorithm = make("de", Space.box([-1] * VARIABLES, [1] * VARIABLES), population=POPULATION)
    search = Search(comm, algorithm, partial(objective, spread), evaluator=EVALUATORS[scheduling])
    comm.barrier()
    began = time.perf_counter()
    outcome = search.run(Budget(generations=GENERATIONS))
    seconds = float(comm.gather_scalars(time.perf_counter() - began).max())
    search.free()
    case = {"ranks": comm.size, "spread": spread, "scheduling": scheduling}
    return case | {"seconds": seconds, "best": float(outcome.best_f)}


def measure(path: Path) -> None:
    """Write the rows of this job's ranks to a file; a single rank hardly varies."""
    with world() as comm:
        rows = [
            time_search(comm, spread, scheduling)
            for _ in range(REPEATS if comm.size > 1 else 1)
            for spread in SPREADS
            for scheduling in EVALUATORS
        ]
        if comm.rank == 0:
            path.write_text(json.dumps(rows))


def main() -> None:
    """Start a job for each number of ranks."""
    parser = options_parser(__doc__)
    parser.add_argument("--job", type=Path, help=argparse.SUPPRESS)
    options, rows = parser.parse_args(), []
    if options.job:
        measure(options.job)
        return
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "rows.json")
        for ranks in RANKS:
            run_ranks([sys.executable, "-m", "mpi4py", __file__, f"--job={path}"], ranks)
            rows += json.loads(path.read_text())
    print(*rows, sep="\n")
    if len({row["best"] for row in rows}) > 1:
        sys.exit("the searches have found different best values")
    about = {"population": POPULATION, "generations": GENERATIONS, "mean_s": MEAN_S}
    write(options.json, about | {"repeats": REPEATS, "rows": rows}, RANKS)


if __name__ == "__main__":
    main()
