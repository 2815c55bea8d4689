"""A heat equation with halos, which resumes on any number of ranks.

    mpiexec -n 4 python -m mpi4py examples/heat_equation.py --steps 40
    mpiexec -n 3 python -m mpi4py examples/heat_equation.py --steps 100

The second job continues the first, and ends with the field of an uninterrupted run. A job also
saves and stops after SIGTERM or Ctrl-C.
"""

import argparse

import numpy as np
from mpi4py import MPI

from paropt_hpc import Checkpointer

CELLS = 50  # on a ring

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=100)
parser.add_argument("--checkpoint", default="checkpoint")
options = parser.parse_args()
comm = MPI.COMM_WORLD

cells, extra = divmod(CELLS, comm.size)
low = comm.rank * cells + min(comm.rank, extra)
high = low + cells + (comm.rank < extra)


def divide(saved):
    """Return this rank's cells and its halo, reading only the overlaps with the saved parts."""
    part = np.zeros(high - low + 2)
    first = 0  # the first cell of a saved part, in the whole field
    for u in saved:
        inner = u[1:-1]
        begin, end = max(low, first), min(high, first + len(inner))
        if begin < end:
            part[1:-1][begin - low : end - low] = inner[begin - first : end - first]
        first += len(inner)
    return part


def joined(saved):
    """Return the whole field from the parts of all ranks."""
    return np.concatenate([u[1:-1] for u in saved])


left = (comm.rank - 1) % comm.size
right = (comm.rank + 1) % comm.size
start = np.pad(np.exp(-(np.linspace(-4, 4, CELLS) ** 2))[low:high], 1)  # a halo cell at each end

checkpointer = Checkpointer(options.checkpoint)
u = checkpointer.restore(start, redistribute=divide)
for _ in range(checkpointer.steps, options.steps):
    comm.Sendrecv(u[-2:-1], right, recvbuf=u[:1], source=left)
    comm.Sendrecv(u[1:2], left, recvbuf=u[-1:], source=right)
    u[1:-1] += 0.25 * np.diff(u, 2)
    checkpointer.step(u)
checkpointer.save()
checkpointer.close()

if comm.rank == 0:
    saved = Checkpointer.read_ranks(options.checkpoint)
    print(f"step {saved.steps} on {len(saved)} ranks: the peak is {joined(saved).max():.6f}")
