"""All-gather and reduce-scatter inside a node against the MPI library that mpi4py has loaded.

    mpiexec -n 2 python -m mpi4py benchmarks/collectives/bench_collectives.py --json FILE

Sizes are those of the whole vector: the output of an all-gather, the input of a reduce-scatter.
Every call starts after a barrier, and its time is that of the slowest rank; the inputs are
rewritten before it. The limit is the time in which all ranks at once copy as much as each reads
from others.
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.timing import Bench, arguments
from mpi4py import MPI

from paropt_hpc.comm import Communicator

SIZES = (8, 1024, 16 << 10, 64 << 10, 256 << 10, 1 << 20, 4 << 20, 16 << 20, 100_000_000)


def measure(bench: Bench, comm: Communicator, nbytes: int, repeats: int) -> None:
    """Time one size of both collectives; check that the results agree."""
    n = max(1, nbytes // 4 // comm.size)
    world, others = MPI.COMM_WORLD, n * (comm.size - 1)
    values = np.arange(n * comm.size, dtype=np.float32) % 1000 + np.float32(comm.rank)
    whole, part = values.copy(), np.empty(n, np.float32)
    gathered, library = np.zeros_like(whole), np.zeros_like(whole)
    library_part, copied = np.empty_like(part), np.zeros(others, np.float32)
    bench.repeats = repeats * (10 if nbytes <= 65536 else 1)

    def rewrite() -> None:
        whole[:] = values
        part[:] = values[:n]

    rewrite()
    comm.allgather(part, gathered)
    world.Allgather(part, library)
    same = np.array_equal(gathered, library)
    comm.reduce_scatter(whole, part)
    world.Reduce_scatter_block(whole, library_part)
    same = same and np.allclose(part, library_part)
    if not comm.gather_scalars(float(same)).all():
        raise SystemExit(f"the results differ for {nbytes} bytes")
    moved = 4 * others
    bench.case(
        f"allgather, {nbytes}",
        {"paropt": lambda: comm.allgather(part, gathered)},
        {"library": lambda: world.Allgather(part, library)},
        limit=lambda: np.copyto(copied, values[:others]),
        moved=moved,
        before=rewrite,
    )
    bench.case(
        f"reduce_scatter, {nbytes}",
        {"paropt": lambda: comm.reduce_scatter(whole, part)},
        {"library": lambda: world.Reduce_scatter_block(whole, library_part)},
        limit=lambda: np.copyto(copied, values[:others]),
        moved=moved,
        before=rewrite,
    )


def main() -> None:
    """Measure all sizes."""
    options = arguments(__doc__).parse_args()
    world = MPI.COMM_WORLD

    def slowest(seconds: float) -> float:
        return float(world.allreduce(seconds, op=MPI.MAX))

    bench = Bench("collectives", options.repeats, world.Barrier, slowest, quiet=world.rank > 0)
    bench.extra["ranks"] = world.size
    with Communicator(world, check=False) as comm:
        for nbytes in SIZES:
            measure(bench, comm, nbytes, options.repeats)
    bench.finish(options)


if __name__ == "__main__":
    main()
