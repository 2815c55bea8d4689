"""The exact all-reduce between hosts beside the MPI library's, on arrays with zeros.

    sudo python benchmarks/collectives/bench_zeros.py --mpi .venv-mpich --mpi .venv-openmpi

Sums are in place, and the candidates take turns. Short ones run in a row, since an idle test link
lets a burst through. Before that, examples/embedding.py runs with and without ``paropt_hpc.accel``.
bench_dense_sums.py has the arrays without zeros.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from collectives import bench_embedding
from harness.network_namespaces import SlowNetwork, check_rights
from harness.results import Result, options_parser, write

SPARSE = "own part", "30% of the entries", "1% of the entries", "5% of the rows"
JOBS = [  # sizes are in MB
    {"hosts": 2, "gbit": 1, "dtype": "float64", "sizes": (1, 8, 64)},
    {"hosts": 2, "gbit": 10, "dtype": "float64", "sizes": (1, 8, 64)},
]


def term(nonzero: str, n: int, world: Any) -> np.ndarray:
    """Return a rank's array."""
    rng = np.random.default_rng(world.rank)
    where = {
        "all": lambda: True,
        "own part": lambda: np.arange(n) * world.size // n == world.rank,
        "30% of the entries": lambda: rng.random(n) < 0.3,
        "1% of the entries": lambda: rng.random(n) < 0.01,
        "5% of the rows": lambda: np.repeat(rng.random(n // 64) < 0.05, 64),
    }
    return np.where(where[nonzero](), rng.random(n) - 0.5, 0)


def timed(
    calls: dict[str, Callable[..., Any]], given: np.ndarray, turns: int, world: Any
) -> dict[str, list[float]]:
    """Return the seconds of each call in each turn, on the slowest rank."""
    x, seconds = given.copy(), {name: [] for name in calls}
    for turn in range(turns):
        for name in list(calls)[:: -1 if turn % 2 else 1]:
            spent = []
            world.Barrier()
            for _ in range(max(1, (16 << 20) // x.nbytes)):
                x[:] = given
                began = time.perf_counter()
                calls[name](x)
                spent.append(time.perf_counter() - began)
            seconds[name].append(max(world.allgather(statistics.mean(spent))))
    return seconds


def bind_to_a_core(world: Any) -> None:
    """Give each rank a core of its own, if there are enough."""
    if world.size <= len(cores := sorted(os.sched_getaffinity(0))):
        os.sched_setaffinity(0, {cores[world.rank]})


def byte_share(ours: Any, given: np.ndarray, world: Any) -> float:
    """Return the bytes that our sum of an array sends, over those of a dense ring."""
    ours.traffic.reset()
    ours.allreduce(given.copy())
    return world.allreduce(ours.traffic.bytes_sent) / (2 * (world.size - 1) * given.nbytes)


def worker(file: Path) -> None:
    """Measure as one of the ranks; the file has the job, and gets the rows."""
    from mpi4py import MPI

    from paropt_hpc.comm import Communicator
    from paropt_hpc.comm.core import native

    job, world = json.loads(file.read_text()), MPI.COMM_WORLD
    sizes, dtype, rows = job.pop("sizes"), np.dtype(job["dtype"]), []
    bind_to_a_core(world)
    ours = Communicator(world)
    os.environ["PAROPT_SKIP_ZEROS"] = "0"
    whole = Communicator(world)
    whole.transport.lane.native.cut_segments(0)
    calls = {"baseline_s": partial(world.Allreduce, MPI.IN_PLACE), "seconds": ours.allreduce}
    for nonzero, mb in product(SPARSE, sizes):
        given = term(nonzero, (mb << 20) // dtype.itemsize, world).astype(dtype)
        assert ours.allreduce(given.copy()).tobytes() == whole.allreduce(given.copy()).tobytes()
        row = {"mpi": native.library(), **job, "nonzero": nonzero, "mb": mb}
        row["byte_share"] = byte_share(ours, given, world)
        seconds = timed(calls, given, 3 if job["gbit"] == 1 else 22 // world.size, world)
        rows.append(row | {name: statistics.median(each) for name, each in seconds.items()})
    if world.rank == 0:
        file.write_text(json.dumps(rows))


def rows_of_job(venv: Path, script: str, job: Result) -> list[Result]:
    """Run a script's workers on the hosts of a job, and return their rows."""
    network = SlowNetwork(job["hosts"], 1e9 * job["gbit"])
    with tempfile.TemporaryDirectory() as folder, network:
        (file := Path(folder, "job.json")).write_text(json.dumps(job))
        command = [str(venv / "bin" / "python"), "-m", "mpi4py", script, "--worker", str(file)]
        network.mpiexec(venv / "bin" / "mpiexec", 1, command, {})
        return json.loads(file.read_text())


def run_job(venv: Path, job: Result) -> list[Result]:
    """Return the rows of a job, and print their speedups."""
    rows = rows_of_job(venv, __file__, job)
    name = "{mpi}, {hosts} hosts, {gbit} Gbit/s, {dtype},".format(**rows[0])
    for nonzero in SPARSE:
        gains = (row["baseline_s"] / row["seconds"] for row in rows if row["nonzero"] == nonzero)
        print(name, nonzero, *(f"{one:.2f}" for one in gains), flush=True)
    return rows


def example(runs: int) -> Result:
    """Return the median seconds of the example's loop on two hosts at 1 Gbit/s."""
    commands = {
        key: [sys.executable, "-m", module, bench_embedding.EXAMPLE]
        for key, module in (("baseline_s", "mpi4py"), ("seconds", "paropt_hpc.accel"))
    }
    found = bench_embedding.median_runs(commands, runs, emulated=False)
    return {key: run["seconds"] for key, run in found.items()}


def main() -> None:
    """Run the jobs, or run as one of their ranks."""
    parser = options_parser(__doc__)
    parser.add_argument("--mpi", type=Path, action="append", metavar="VENV")
    parser.add_argument("--runs", type=int, default=3, help="of the example, for each command")
    parser.add_argument("--worker", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    os.environ["PAROPT_SKIP_ZEROS"] = "1"
    if options.worker:
        worker(options.worker)
        return
    check_rights()
    result: Result = {"subject": "zeros", "example": example(options.runs)}
    venvs = options.mpi or [Path(sys.prefix)]
    rows = [row for venv in venvs for job in JOBS for row in run_job(venv.absolute(), job)]
    write(options.json, result | {"rows": rows}, 2)


if __name__ == "__main__":
    main()
