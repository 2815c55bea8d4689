"""A tomography by SciPy's L-BFGS, with exact means and with ``rtol=1e-4``.

    mpiexec -n 4 python -m mpi4py examples/inversion.py

Each rank has the projections from its own sector of the angles, and uses all of them in every
step. All ranks run the same optimizer on the mean of their misfits and gradients.
A tolerance applies from 4,096 numbers times the nodes on, so this image suffices for six nodes.
"""

import numpy as np
from mpi4py import MPI
from scipy.optimize import minimize

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

SIDE, ANGLES, DAMPING = 160, 48, 0.001
comm = Communicator(MPI.COMM_WORLD, node_size=1)  # each rank as a node; omit that on a cluster

y, x = np.mgrid[-1 : 1 : SIDE * 1j, -1 : 1 : SIDE * 1j].reshape(2, -1)
truth = 1.0 * (x**2 + y**2 < 0.8) + 0.5 * (np.hypot(x - 0.3, y) < 0.25) - 0.5 * (abs(x + y) < 0.1)
angles = np.array_split(np.linspace(0, np.pi, ANGLES, endpoint=False), comm.size)[comm.rank]
offsets = np.outer(np.cos(angles), x) + np.outer(np.sin(angles), y)
# For each angle and pixel, the number of the ray through it.
rays = np.rint(SIDE * (offsets + 2) / 2).astype(int) + 2 * SIDE * np.arange(len(angles))[:, None]


def project(image):
    """Return the sum along each of this rank's rays."""
    return np.bincount(rays.ravel(), np.tile(image, len(angles)))


measured = np.random.default_rng(comm.rank).normal(project(truth), 0.5)


def misfit(image, average):
    """Return the mean over all ranks of the misfit and of its gradient."""
    errors = project(image) - measured
    value = errors @ errors / 2 / len(angles) + DAMPING * SIDE * (image @ image) / 2
    gradient = errors[rays].mean(axis=0) + DAMPING * SIDE * image
    return average([value, gradient])


for rtol in None, 1e-4:
    before = comm.traffic.bytes_sent
    average = Averager(comm, rtol=rtol)
    start, limit = np.zeros(SIDE**2), {"maxfun": 100}
    result = minimize(misfit, start, (average,), "L-BFGS-B", jac=True, options=limit)
    sent = MPI.COMM_WORLD.allreduce(comm.traffic.bytes_sent - before)
    if comm.rank == 0:
        name = f"rtol={rtol}" if rtol else "exact"
        print(f"{name:11}  misfit {result.fun:.1f} after {result.nfev} calls, {sent / 1e6:.2f} MB")
