"""Measure what a `Checkpointer` costs: a step between saves, the disk, and resuming.

    python benchmarks/cluster/bench_checkpointer.py --json FILE

Only the part "step" is a timing. In "resume", two nodes save, and then the same ranks, half of them
and two ranks resume. Memory is the peak of what `restore` allocates, plus the arrays that it is
given, over the rank's own state: its parameters and the state of its `Averager`.
"""

import statistics
import sys
import tempfile
import timeit
import tracemalloc
from contextlib import closing
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch, slowest
from harness.results import options_parser, write

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.comm import Communicator
from paropt_hpc.runs.checkpoint import flatten

METHODS = "topk", "gossip"
LIMITS = {"microseconds": 20, "memory_over_state": 3}
MAX_DISK_OF_TOP_K = 3.5


def time_steps(folder: str, calls: int) -> list[dict]:
    """Run as one rank, and return the median time of `step` for a small and a large model."""
    from mpi4py import MPI

    rows = []
    for method in METHODS:
        for arrays in 1, 1000:
            model = [np.zeros(10_000, np.float32) for _ in range(arrays)]
            with closing(Checkpointer(folder, Averager(MPI.COMM_WORLD, method=method))) as saver:
                times = timeit.repeat(partial(saver.step, model), number=calls, repeat=21)
            seconds = slowest(statistics.median(times)) / calls
            rows.append({"method": method, "arrays": arrays, "microseconds": 1e6 * seconds})
    return rows


def bytes_read() -> int:
    """Return what this process has read from files so far."""
    return int(Path("/proc/self/io").read_text().split()[1])


def run(comm: Communicator, folder: Path, method: str, entries: int) -> dict:
    """Resume and take some steps; save if there is no checkpoint yet."""
    average, rng = Averager(comm, method=method), np.random.default_rng(comm.rank)
    with closing(Checkpointer(folder, average)) as saver:
        before = bytes_read()
        tracemalloc.start()
        w = saver.restore(np.zeros(entries, np.float32))
        peak, read = tracemalloc.get_traced_memory()[1], bytes_read() - before
        tracemalloc.stop()
        for _ in range(3):
            noise = rng.standard_normal(entries, np.float32)
            w = average(w + (average.gradients(noise, at=w) if method == "gossip" else noise))
            saver.step(w)
        if saver.steps == 3:
            saver.save()
    own = w.nbytes + sum(getattr(x, "nbytes", 0) for x in flatten(average.state_dict()).values())
    return {
        "disk_over_parameters": sum(x.stat().st_size for x in folder.glob("step-*/*")) / w.nbytes,
        "memory_over_state": comm.gather_scalars(peak / own).max(),
        "read_per_rank_over_parameters": comm.gather_scalars(read).mean() / w.nbytes,
    }


def resume(folder: str, entries: int) -> list[dict]:
    """Run as one rank, and return a row for each method and number of ranks that resume."""
    from mpi4py import MPI

    world, rows = Communicator(MPI.COMM_WORLD), []
    for number, size in enumerate([world.size, *sorted({world.size, world.size // 2, 2})]):
        part = MPI.COMM_WORLD.Split(world.rank < size)
        if world.rank < size:
            with Communicator(part, node_size=max(1, size // 2)) as comm:
                for method in METHODS:
                    row = run(comm, Path(folder, f"{method}-{world.size}"), method, entries)
                    if number:
                        rows.append({"method": method, "saved": world.size, "ranks": size} | row)
        world.barrier()
    return rows


def main() -> None:
    """Measure, print, and store."""
    parser, parts = options_parser(__doc__), ["step", "resume"]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--ranks", nargs="+", type=int, default=[8, 32], help="that save")
    parser.add_argument("--entries", type=int, default=2_000_000)
    parser.add_argument("--calls", type=int, default=2000)
    options, rows = parser.parse_args(), []
    with tempfile.TemporaryDirectory() as folder:
        start = partial(launch, with_torch=False, folder=folder)
        if "step" in options.parts:
            rows += start(time_steps, 2, calls=options.calls)
        for ranks in options.ranks if "resume" in options.parts else ():
            rows += start(resume, ranks, entries=options.entries)
    for row in rows:
        is_missed = any(row.get(name, 0) > limit for name, limit in LIMITS.items())
        if row["method"] == "topk":
            is_missed |= row.get("disk_over_parameters", 0) > MAX_DISK_OF_TOP_K
        figures = ", ".join(f"{name} {one:.4g}" for name, one in row.items() if name != "method")
        print(f"{row['method']}: {figures}{': MISS' * is_missed}")
    write(options.json, {"subject": "checkpointer", "rows": rows}, [2, *options.ranks])


if __name__ == "__main__":
    main()
