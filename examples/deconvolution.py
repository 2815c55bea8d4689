"""Richardson-Lucy deconvolution of several exposures, in plain mpi4py.

Each rank has a noisy exposure of the same scene, during which the camera has jumped. With so little
to compute, the sum of the ranks' corrections takes most of the time on a slow link:

    export PAROPT_LINK=1Gbit OMP_NUM_THREADS=1
    mpiexec -n 2 python -m paropt_hpc.accel --profile examples/deconvolution.py
    mpiexec -n 2 python -m paropt_hpc.accel --rtol 1e-4 examples/deconvolution.py

An argument sets the number of steps.
"""

import sys

import numpy as np
from mpi4py import MPI

comm = MPI.COMM_WORLD
steps = int(sys.argv[1]) if sys.argv[1:] else 800


def blurred(image, jump):
    """Return the sum of an image and its shifted copy; the opposite jump gives the adjoint."""
    result = np.roll(image, jump, axis=(0, 1))
    result += image
    return result


scene = np.random.default_rng(0).uniform(1e4, 1e5, (400, 400))
jump = np.array([1 + comm.rank, 3 - comm.rank])
exposure = np.random.default_rng(1 + comm.rank).poisson(blurred(scene, jump)) / (2 * comm.size)

image = np.full(scene.shape, comm.allreduce(exposure.mean()))
ratio, began = np.empty_like(image), MPI.Wtime()
for _ in range(steps):
    np.divide(exposure, blurred(image, jump), out=ratio)
    correction = blurred(ratio, -jump)
    comm.Allreduce(MPI.IN_PLACE, correction)
    image *= correction

if comm.rank == 0:
    error = np.linalg.norm(image - scene) / np.linalg.norm(scene)
    print(f"relative error {error:.4f} in {MPI.Wtime() - began:.1f} s")
