"""A network trained by mpi4py and NumPy; the marked lines compress its all-reduce.

mpiexec -n 2 python -m mpi4py examples/mpi4py_training.py [BITS | topk]
"""

import sys

import numpy as np
from mpi4py import MPI
from sklearn.datasets import load_digits

from paropt_hpc import Averager  # new

comm, method = MPI.COMM_WORLD, sys.argv[1] if sys.argv[1:] else "4"
pixels, labels = load_digits(return_X_y=True)
x, rng = pixels / 16, np.random.default_rng(comm.rank)
train = np.flatnonzero(np.arange(len(x)) % 5)[comm.rank :: comm.size]  # every fifth is for tests
w1, w2 = weights = comm.bcast([rng.normal(0, 0.1, shape) for shape in ((64, 256), (256, 10))])

if method == "topk":  # of the sum of each node; a single node gets the exact mean
    average = Averager(comm, density=0.04, bits=2, hierarchical=True)  # new
else:
    average = Averager(comm, bits=float(method))  # new
for batch in rng.choice(train, (600, 32)):
    hidden = np.maximum(x[batch] @ w1, 0)
    odds = np.exp(hidden @ w2)
    error = (odds / odds.sum(1, keepdims=True) - np.eye(10)[labels[batch]]) / len(batch)
    gradients = [x[batch].T @ (error @ w2.T * (hidden > 0)), hidden.T @ error]
    gradients = average(gradients)  # new, in place of Allreduce and the division by comm.size
    for weight, gradient in zip(weights, gradients, strict=True):
        weight -= 0.2 * gradient

if comm.rank == 0:
    accuracy = np.mean((np.maximum(x[::5] @ w1, 0) @ w2).argmax(1) == labels[::5])
    sent = average.comm.traffic.bytes_sent
    print(f"{accuracy:.0%} of unseen digits read correctly, {sent / 1e6:.1f} MB sent")
report = average.report()  # new: where the time of a step goes
if comm.rank == 0:
    print(report)
