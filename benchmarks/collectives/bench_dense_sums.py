"""The exact all-reduce of dense arrays between hosts, beside the MPI library's.

    sudo python benchmarks/collectives/bench_dense_sums.py --mpi .venv-mpich --mpi .venv-openmpi

Arrays have float64, and the turns are those of bench_zeros.py. At 100 Gbit/s the processor is
the limit.
"""

import argparse
import json
import os
import sys
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from collectives.bench_zeros import bind_to_a_core, byte_share, rows_of_job, term, timed
from harness.network_namespaces import check_rights
from harness.results import Result, options_parser, write

SIZES = 1, 2, 4, 8, 16, 32, 64  # MB
JOBS = [
    {"hosts": 2, "gbit": 1, "sizes": SIZES, "turns": 3},
    {"hosts": 2, "gbit": 10, "sizes": SIZES, "turns": 16},
    {"hosts": 2, "gbit": 100, "sizes": SIZES, "turns": 16},
]


def measure(ours: Any, mb: int, turns: int, world: Any) -> Result:
    """Return the median seconds of the library and of our communicator for one array."""
    from mpi4py import MPI

    given = term("all", (mb << 20) // 8, world)
    row: Result = {"nonzero": "all", "mb": mb, "byte_share": byte_share(ours, given, world)}
    calls = {"baseline_s": partial(world.Allreduce, MPI.IN_PLACE), "seconds": ours.allreduce}
    return row | {key: median(each) for key, each in timed(calls, given, turns, world).items()}


def worker(file: Path) -> None:
    """Measure as one of the ranks; the file has the job, and gets the rows."""
    from mpi4py import MPI

    from paropt_hpc.comm import Communicator
    from paropt_hpc.comm.core import native

    job, world = json.loads(file.read_text()), MPI.COMM_WORLD
    bind_to_a_core(world)
    ours = Communicator(world)
    case = {"mpi": native.library(), "hosts": job["hosts"], "gbit": job["gbit"]}
    rows = [case | measure(ours, mb, job["turns"], world) for mb in job["sizes"]]
    if world.rank == 0:
        file.write_text(json.dumps(rows))


def show(row: Result) -> None:
    """Print the speedup of a row over the library."""
    text = "{mpi}, {hosts} hosts, {gbit} Gbit/s, {mb} MB, {nonzero}".format(**row)
    text += f": {row['baseline_s'] / row['seconds']:.2f}"
    print(text, flush=True)


def main() -> None:
    """Run the jobs, or run as one of their ranks."""
    parser = options_parser(__doc__)
    parser.add_argument("--mpi", type=Path, action="append", metavar="VENV")
    parser.add_argument("--worker", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    os.environ["PAROPT_SKIP_ZEROS"] = "1"
    if options.worker:
        worker(options.worker)
        return
    check_rights()
    rows = []
    for venv in options.mpi or [Path(sys.prefix)]:
        for job in JOBS:
            for row in rows_of_job(venv.absolute(), __file__, job):
                show(row)
                rows.append(row)
    result = {"subject": "dense_sums", "rows": rows}
    write(options.json, result, 2)


if __name__ == "__main__":
    main()
