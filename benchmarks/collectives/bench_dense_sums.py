"""The exact all-reduce of dense arrays between hosts, beside the MPI library's.

    sudo python benchmarks/collectives/bench_dense_sums.py --mpi .venv-mpich --mpi .venv-openmpi

Arrays have float64, and the turns are those of bench_zeros.py. On the fast links of two hosts, our
sum also runs with a `segment_bytes` of 8 MB, and so does that of an array that is mostly zeros.
Two more candidates are only stored: our sum without the search for zeros, and with whole segments
in place of fragments. At 100 Gbit/s the processor is the limit.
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

LONG_SEGMENT = 8 << 20
SIZES = 1, 2, 4, 8, 16, 32, 64  # MB
SPARSE, SPARSE_MB = "1% of the entries", 16
JOBS = [
    {"hosts": 2, "gbit": 1, "sizes": SIZES, "turns": 3, "tries_long": False},
    {"hosts": 2, "gbit": 10, "sizes": SIZES, "turns": 16, "tries_long": True},
    {"hosts": 2, "gbit": 100, "sizes": SIZES, "turns": 16, "tries_long": True},
    {"hosts": 4, "gbit": 1, "sizes": (1, 8), "turns": 3, "tries_long": False},
    {"hosts": 4, "gbit": 10, "sizes": (1, 8), "turns": 5, "tries_long": False},
]


def candidates(world: Any, *, tries_long: bool) -> dict[str, Any]:
    """Return our communicators, by the key of their seconds."""
    from paropt_hpc.comm import Communicator

    found = {"seconds": Communicator(world)}
    if tries_long:
        found["long_s"] = Communicator(world, segment_bytes=LONG_SEGMENT)
        os.environ["PAROPT_SKIP_ZEROS"] = "0"
        found["unsampled_s"] = Communicator(world)
        found["whole_s"] = Communicator(world)
        found["whole_s"].transport.lane.native.cut_segments(0)
    return found


def measure(ours: dict[str, Any], nonzero: str, mb: int, turns: int, world: Any) -> Result:
    """Return the median seconds of the library and of our communicators for one array."""
    from mpi4py import MPI

    given = term(nonzero, (mb << 20) // 8, world)
    shares = {key: byte_share(comm, given, world) for key, comm in ours.items()}
    calls = {"baseline_s": partial(world.Allreduce, MPI.IN_PLACE)}
    calls |= {key: comm.allreduce for key, comm in ours.items()}
    seconds = timed(calls, given, turns, world)
    row: Result = {"nonzero": nonzero, "mb": mb, "byte_share": shares["seconds"]}
    row |= {key: median(each) for key, each in seconds.items()}
    if "long_s" in ours:
        pairs = zip(seconds["long_s"], seconds["seconds"], strict=True)
        row["long_wins"] = sum(long < default for long, default in pairs) / turns
        row["long_byte_share"] = shares["long_s"]
    return row


def worker(file: Path) -> None:
    """Measure as one of the ranks; the file has the job, and gets the rows."""
    from mpi4py import MPI

    from paropt_hpc.comm.core import native

    job, world = json.loads(file.read_text()), MPI.COMM_WORLD
    bind_to_a_core(world)
    ours = candidates(world, tries_long=job["tries_long"])
    arrays = [("all", mb) for mb in job["sizes"]]
    if job["tries_long"]:
        arrays.append((SPARSE, SPARSE_MB))
    case = {"mpi": native.library(), "hosts": job["hosts"], "gbit": job["gbit"]}
    rows = [case | measure(ours, *array, job["turns"], world) for array in arrays]
    if world.rank == 0:
        file.write_text(json.dumps(rows))


def show(row: Result) -> None:
    """Print the speedups of a row over the library."""
    text = "{mpi}, {hosts} hosts, {gbit} Gbit/s, {mb} MB, {nonzero}".format(**row)
    text += f": {row['baseline_s'] / row['seconds']:.2f}"
    if "long_s" in row:
        text += f", with long segments {row['baseline_s'] / row['long_s']:.2f}"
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
    result = {"subject": "dense_sums", "long_segment": LONG_SEGMENT, "rows": rows}
    write(options.json, result, [2, 4])


if __name__ == "__main__":
    main()
