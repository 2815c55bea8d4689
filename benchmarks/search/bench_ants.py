"""Time the default search of a TSPLIB file, the ant system, on one rank and on all.

    mpiexec -n 2 python benchmarks/search/bench_ants.py --json FILE

The two runs alternate, with one thread per rank, and must find the same tour. The time includes
reading the file and preparing the search, which every rank does, but not starting MPI.
"""

import os
import sys
import time
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"
sys.path.insert(0, str(Path(__file__).parents[1]))

from harness.results import Result, options_parser, write
from mpi4py import MPI

from paropt_hpc.metaheuristics.config import SearchConfig
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.settings import validate

MAP = Path(__file__).with_name("tsplib") / "pr1002.tsp"


def timed(config: SearchConfig, comm: MPI.Comm) -> Result:
    """Run a search, and return its time on the slowest rank; collective."""
    comm.Barrier()
    began = time.perf_counter()
    summary = minimise(config, comm)
    seconds = comm.allreduce(time.perf_counter() - began, MPI.MAX)
    found = {"length": summary["best_f"], "tour": tuple(summary["best_row"])}
    return {"ranks": comm.size, "seconds": seconds} | found


def main() -> None:
    """Measure, and print the runs."""
    parser = options_parser(__doc__)
    parser.add_argument("--generations", type=int, default=50)
    parser.add_argument("--repeats", type=int, default=3)
    options, world, rows = parser.parse_args(), MPI.COMM_WORLD, []
    if world.size == 1:
        parser.error("it needs at least 2 ranks; start it with mpiexec -n 2")
    tables = {"objective": {"tsplib": str(MAP)}, "budget": {"generations": options.generations}}
    config = validate(SearchConfig, tables, "the benchmark").resolved()
    for _ in range(options.repeats):
        if world.rank == 0:
            rows.append(timed(config, MPI.COMM_SELF))
        arrival = world.Ibarrier()
        while not arrival.Test():  # a rank that spins could slow down the one that works
            time.sleep(0.02)
        rows.append(timed(config, world))
    if world.rank == 0:
        if len({row.pop("tour") for row in rows}) > 1:
            sys.exit("the searches have found different tours")
        print(*rows, sep="\n")
        about = {"map": MAP.stem, "generations": options.generations, "repeats": options.repeats}
        write(options.json, about | {"rows": rows}, [1, world.size])


if __name__ == "__main__":
    main()
