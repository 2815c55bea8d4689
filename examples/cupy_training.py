"""A network in CuPy with a Numba kernel of its own, trained by Top-k and by gossip.

mpiexec -n 4 python -m mpi4py examples/cupy_training.py [STEPS]

Start one rank for each GPU. The GPUs of a node average exactly, and nodes exchange compressed
messages. Each training is repeated with NumPy, and should end with the same loss.
"""

import math
import sys

import cupy
import numpy as np
from mpi4py import MPI
from numba import config, cuda

from paropt_hpc import Averager

FEATURES, HIDDEN, CLASSES, BATCH, RATE = 64, 128, 10, 32, 0.2
comm, steps = MPI.COMM_WORLD, int(sys.argv[1]) if sys.argv[1:] else 50  # Top-k begins after 32
config.CUDA_LOW_OCCUPANCY_WARNINGS = False  # this network is far too small for a GPU


@cuda.jit
def softmax_kernel(scores):
    """Replace each row of scores by its probabilities."""
    row = cuda.grid(1)
    if row < scores.shape[0]:
        largest, total = scores[row, 0], np.float32(0)
        for j in range(CLASSES):
            largest = max(largest, scores[row, j])
        for j in range(CLASSES):
            scores[row, j] = math.exp(scores[row, j] - largest)
            total += scores[row, j]
        for j in range(CLASSES):
            scores[row, j] /= total


def softmax(scores):
    """Return the probabilities; Numba takes CuPy's array without a copy."""
    if isinstance(scores, cupy.ndarray):
        softmax_kernel.forall(len(scores), 32)(scores)
        return scores
    odds = np.exp(scores - scores.max(1, keepdims=True))
    return odds / odds.sum(1, keepdims=True)


def samples(seed, count):
    """Return points around the center of their class, and the classes as one-hot rows."""
    centers = np.random.default_rng(0).normal(0, 0.5, (CLASSES, FEATURES))
    rng = np.random.default_rng(seed)
    labels = rng.integers(CLASSES, size=count)
    return rng.normal(centers[labels]).astype("f4"), np.eye(CLASSES, dtype="f4")[labels]


def train(xp, average, gossips):
    """Train with the arrays of `xp`, and return the loss on unseen points."""
    rng, shapes = np.random.default_rng(1), [(FEATURES, HIDDEN), (HIDDEN, CLASSES)]
    w1, w2 = weights = [xp.asarray(rng.normal(0, 0.1, shape).astype("f4")) for shape in shapes]
    for step in range(steps):
        x, y = map(xp.asarray, samples([2, comm.rank, step], BATCH))
        hidden = xp.tanh(x @ w1)
        error = (softmax(hidden @ w2) - y) * (1 / BATCH)
        gradients = [x.T @ (error @ w2.T * (1 - hidden * hidden)), hidden.T @ error]
        if gossips:
            average.gradients(gradients, at=weights, out=gradients)
        else:
            average(gradients, out=gradients)
        for weight, gradient in zip(weights, gradients, strict=True):
            weight -= gradient * RATE
        if gossips:
            average(weights, out=weights)
    average.finish(weights, out=weights)
    x, y = samples(3, 256)
    probabilities = cupy.asnumpy(softmax(xp.tanh(xp.asarray(x) @ w1) @ w2))
    return -np.log(probabilities[y == 1]).mean()


local_rank = comm.Split_type(MPI.COMM_TYPE_SHARED).rank
cupy.cuda.Device(local_rank % cupy.cuda.runtime.getDeviceCount()).use()  # Numba follows
for name, method in ("Top-k", "topk"), ("gossip", "gossip"):
    on_gpus, on_cpus = (
        train(xp, Averager(comm, method=method), method == "gossip") for xp in (cupy, np)
    )
    if comm.rank == 0:
        print(f"{name}: loss {on_gpus:.4f} on GPUs, {on_cpus:.4f} on CPUs")
