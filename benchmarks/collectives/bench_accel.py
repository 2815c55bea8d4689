"""The calls of paropt_hpc.accel, and a whole program under its command, on two ranks.

    sudo python benchmarks/collectives/bench_accel.py

Long sums of float64 run beside mpi4py's and beside ``Communicator.allreduce``, on one node and on
two hosts at 10 Gbit/s. Calls that are left to the library run beside mpi4py's, on one node. Each
rank is bound to one core, and the turns are those of bench_collectives.py.

examples/deconvolution.py is timed from launch to exit, with and without ``--rtol 1e-4``, at
1 Gbit/s. On two hosts its baseline is ``python -m mpi4py``. PAROPT_LINK does not slow the MPI
library, so on that link the baseline is the command without a tolerance.
"""

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from collectives.bench_collectives import HOSTS, NODE, Pair, run_job, timed
from harness.launching import run_ranks
from harness.results import ROOT, Result, write
from harness.timing import arguments

SIZES = (1 << 20, 8 << 20, 32 << 20)  # bytes
ACCEL = ("-m", "paropt_hpc.accel")


def long_sums(ours: Any, world: Any, repeats: int) -> Iterator[Result]:
    """Time the sums that are taken."""
    from mpi4py import MPI

    from paropt_hpc.comm import Communicator

    with Communicator(world) as direct:
        for nbytes in SIZES:
            x, y = np.empty(nbytes // 8), np.empty(nbytes // 8)
            in_place = partial(ours.Allreduce, MPI.IN_PLACE, x)
            two_buffers = partial(ours.Allreduce, x, y)
            pairs: dict[tuple[str, str], Pair] = {
                ("in place", "Communicator"): (in_place, partial(direct.allreduce, x)),
                ("two buffers", "Communicator"): (two_buffers, partial(direct.allreduce, x, out=y)),
                ("in place", "mpi4py"): (in_place, partial(world.Allreduce, MPI.IN_PLACE, x)),
                ("two buffers", "mpi4py"): (two_buffers, partial(world.Allreduce, x, y)),
                ("lowercase", "mpi4py"): (partial(ours.allreduce, x), partial(world.allreduce, x)),
            }
            for (call, baseline), pair in pairs.items():
                turns = repeats * min(8, SIZES[-1] // nbytes) if baseline != "mpi4py" else repeats
                seconds, theirs = timed(pair, [x, y], turns)
                row = {"call": call, "baseline": baseline, "bytes": nbytes, "taken": True}
                yield row | {"seconds": seconds, "baseline_s": theirs}


def tensor_sum(ours: Any, world: Any, repeats: int) -> Result:
    """Time the lowercase sum of a tensor of 2.6 MB."""
    import torch

    x = torch.empty(650_000)
    pair = partial(ours.allreduce, x), partial(world.allreduce, x)
    seconds, theirs = timed(pair, [x.numpy()], repeats)
    assert pair[0]().equal(pair[1]())
    row = {"call": "tensor", "baseline": "mpi4py", "bytes": x.nbytes, "taken": True}
    return row | {"seconds": seconds, "baseline_s": theirs}


def left_calls(ours: Any, world: Any, repeats: int) -> Iterator[Result]:
    """Time calls that are left to the library."""
    from mpi4py import MPI

    x, y = np.empty(4), np.empty(4)
    calls = {
        "short": ("Allreduce", x, y),
        "short, with datatype": ("Allreduce", [x, MPI.DOUBLE], [y, MPI.DOUBLE]),
        "maximum": ("Allreduce", x, y, MPI.MAX),
        "lowercase, a number": ("allreduce", 1.0),
        "lowercase, short": ("allreduce", x),
    }
    for call, (method, *given) in calls.items():
        pair = partial(getattr(ours, method), *given), partial(getattr(world, method), *given)
        seconds, theirs = timed(pair, [x, y], 8 * repeats)
        row = {"call": call, "baseline": "mpi4py", "bytes": x.nbytes, "taken": False}
        yield row | {"seconds": seconds, "baseline_s": theirs}


def worker(file: Path) -> None:
    """Measure as one of the ranks; the file has the options, and gets the rows."""
    from mpi4py import MPI

    from paropt_hpc.accel import Intracomm
    from paropt_hpc.comm.core import native

    options, world = json.loads(file.read_text()), MPI.COMM_WORLD
    os.sched_setaffinity(0, {options["cores"][world.rank]})
    rows = list(long_sums(Intracomm(world), world, options["repeats"]))
    if options["place"] == NODE:
        rows += left_calls(Intracomm(world), world, options["repeats"])
    rows.append(tensor_sum(Intracomm(world), world, options["repeats"]))
    if world.rank == 0:
        file.write_text(json.dumps([row | {"mpi": native.library()} for row in rows]))


def example(runs: int, *, emulated: bool) -> Result:
    """Return the median seconds of the example, with a tolerance and without."""

    def seconds(*words: str) -> float:
        command = [sys.executable, *words, str(ROOT / "examples" / "deconvolution.py")]
        command = ["env", "PAROPT_SKIP_ZEROS=1", *command]
        began = time.perf_counter()
        run_ranks(command, 2, (1e9, 0.0), emulated=emulated)
        return time.perf_counter() - began

    baseline = ACCEL if emulated else ("-m", "mpi4py")
    turns = [(seconds(*ACCEL, "--rtol", "1e-4"), seconds(*baseline)) for _ in range(runs)]
    rounded, exact = map(statistics.median, zip(*turns, strict=True))
    return {"seconds": rounded, "baseline_s": exact}


def show(name: str, row: Result) -> None:
    """Print a row."""
    ours, theirs = 1e6 * row["seconds"], 1e6 * row["baseline_s"]
    print(f"{name}: {ours:.1f} against {theirs:.1f} microseconds, speedup {theirs / ours:.2f}")


def main() -> None:
    """Run the jobs, or run as one of their ranks."""
    parser = arguments(__doc__)
    parser.add_argument("--mpi", type=Path, action="append", metavar="VENV")
    parser.add_argument("--runs", type=int, default=3, help="of the example, for each command")
    parser.add_argument("--worker", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        worker(options.worker)
        return
    shared, rows = {"repeats": options.repeats, "cores": 2 * sorted(os.sched_getaffinity(0))}, []
    for venv in options.mpi or [Path(sys.prefix)]:
        for place in NODE, HOSTS:
            rows += run_job(venv.absolute(), place, shared | {"place": place}, __file__)
    examples = {link: example(options.runs, emulated=link != HOSTS) for link in (HOSTS, "emulated")}
    for row in rows:
        show("{mpi}, {place}, {call}, {bytes} bytes, beside {baseline}".format(**row), row)
    for link, row in examples.items():
        show(f"example, {link}", row)
    write(options.json, {"subject": "accel", "rows": rows, "example": examples}, 2)


if __name__ == "__main__":
    main()
