"""The all-reduce with ``rtol=1e-4`` beside MPI's, in place and on noise, between hosts; needs root.

    sudo python benchmarks/collectives/bench_tolerance.py --json FILE

It measures the MPI library of this Python, and keeps the stored runs of others. The candidates take
turns. A turn has several calls in a row, since an idle test link lets a burst through.
"""

import os
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import _YIELDING, launch, slowest
from harness.results import Result, Runs, runs_parser

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.allreduce.rounded_entries import block_error

RTOL = 1e-4
POWERS = 13, 14, 15, 17, 20, 23
ENTRIES_PER_TURN = 2**18  # for each Gbit/s


def candidates(comm: Communicator, x: np.ndarray) -> dict[str, Callable[[], object]]:
    """Return the calls that sum `x` in place."""
    from mpi4py import MPI

    by_library = partial(MPI.COMM_WORLD.Allreduce, MPI.IN_PLACE)
    narrow = np.empty(x.size, np.float32)

    def by_cast() -> None:
        narrow[:] = x
        by_library(narrow)
        x[:] = narrow

    return {
        "Allreduce": partial(by_library, x),
        "exact": partial(comm.allreduce, x),
        "rtol": partial(comm.allreduce, x, rtol=RTOL),
    } | ({"cast": by_cast} if x.itemsize == 8 else {})


def measure(comm: Communicator, n: int, dtype: str, calls_per_turn: int, turns: int) -> Result:
    """Return the seconds of each candidate, and the error and the bits of the rounded sum."""
    given = np.random.default_rng(comm.rank).standard_normal(n).astype(dtype)
    exact = comm.allreduce(given.copy())
    comm.traffic.reset()
    x = comm.allreduce(given.copy(), rtol=RTOL)
    bits = 8 * comm.traffic.bytes_sent / (n * (2 - 2 / comm.size))
    row = {"dtype": dtype, "entries": n, "error": block_error(x, exact), "bits": bits}
    calls = candidates(comm, x)
    times: dict[str, list[float]] = {name: [] for name in calls}
    for turn, name in product(range(turns), calls):
        spent = 0.0
        for _ in range(calls_per_turn):
            np.multiply(given, 1 + turn / 100, out=x)
            began = time.perf_counter()
            calls[name]()
            spent += time.perf_counter() - began
        times[name].append(slowest(spent) / calls_per_turn)
    medians = {name: np.median(own) for name, own in times.items()}
    return row | {"median_s": medians, "min_s": {name: min(own) for name, own in times.items()}}


def sweep(powers: list[int], gbits: float, turns: int) -> Result:
    """Run as one of the ranks."""
    from mpi4py import MPI

    with Communicator(MPI.COMM_WORLD) as comm:
        # More hosts than cores take far longer for a short call.
        entries = int(ENTRIES_PER_TURN * gbits) // (comm.size // 2) ** 3
        cases = product(("float64", "float32"), (2**power for power in powers))
        return {"rows": [measure(comm, n, t, max(1, entries // n), turns) for t, n in cases]}


def main() -> None:
    """Run what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--hosts", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--gbits", type=float, nargs="+", default=[10, 1], help="of the links")
    parser.add_argument("--powers", type=int, nargs="+", default=POWERS, help="of two: the entries")
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    library = "Open MPI" if Path(sys.executable).with_name("ompi_info").exists() else "MPICH"
    for hosts, gbits in product(sorted(options.hosts), options.gbits):
        if hosts > len(os.sched_getaffinity(0)):  # a rank that waits must not keep a core busy
            os.environ.update(_YIELDING)
        turns = 11 if gbits > 1 and hosts == 2 else 5
        given = {"powers": options.powers, "gbits": gbits, "turns": turns}
        run = partial(launch, sweep, hosts, (gbits * 1e9, 0.0), with_torch=False, **given)
        runs.get({"mpi": library, "hosts": hosts, "gbits": gbits}, hosts, run)


if __name__ == "__main__":
    main()
