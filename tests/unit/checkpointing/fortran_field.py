"""A 3-d heat equation whose halos travel as subarrays in Fortran order.

The arguments are the folder, the steps, the width and the source of `divide`. It prints a digest of
the field, and the most that a rank has allocated and read in `restore`, in units of its part.
"""

import hashlib
import sys
import tracemalloc
from pathlib import Path

import numpy as np
import numpy.ma  # or `restore` would import it, and that would count as its memory
from mpi4py import MPI

from paropt_hpc import Checkpointer

comm = MPI.COMM_WORLD


def bytes_read():
    return int(Path("/proc/self/io").read_text().split()[1])


def diffuse(u):
    def plane(row):
        kind = MPI.DOUBLE.Create_subarray(u.shape, u[:1].shape, (row, 0, 0), MPI.ORDER_FORTRAN)
        return [u, 1, kind.Commit()]

    for sent, received, shift in (len(u) - 2, 0, 1), (1, len(u) - 1, -1):
        source, target = plane(sent), plane(received)
        ahead, behind = (comm.rank + shift) % comm.size, (comm.rank - shift) % comm.size
        comm.Sendrecv(source, ahead, recvbuf=target, source=behind)
        source[-1].Free()
        target[-1].Free()
    u[1:-1] += 0.25 * np.diff(u, 2, axis=0)


def main(folder, steps, width, function):
    exec(function, names := {"np": np, "comm": comm})
    rows = np.array_split(range(101), comm.size)[comm.rank]
    u = np.zeros((len(rows) + 2, int(width), int(width)), order="F")
    for place, row in enumerate(rows, 1):
        u[place] = np.random.default_rng(row).random(u.shape[1:])
    checkpointer = Checkpointer(folder)
    before = bytes_read()
    tracemalloc.start()
    u = checkpointer.restore(u, redistribute=names["divide"])
    costs = tracemalloc.get_traced_memory()[1], bytes_read() - before
    tracemalloc.stop()
    for _ in range(checkpointer.steps, int(steps)):
        diffuse(u)
        checkpointer.step(u)
    checkpointer.save()
    checkpointer.close()
    digests = comm.allreduce([hashlib.sha256(row.tobytes()).digest() for row in u[1:-1]])
    shares = [comm.allreduce(cost / u.nbytes, MPI.MAX) for cost in costs]
    if comm.rank == 0:
        print(hashlib.sha256(b"".join(digests)).hexdigest(), *shares)


if __name__ == "__main__":
    main(*sys.argv[1:])
