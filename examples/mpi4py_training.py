"""A network trained by mpi4py and NumPy; the marked lines compress its all-reduce, and save it.

mpiexec -n 2 python -m mpi4py examples/mpi4py_training.py [BITS | topk | gossip]
sbatch slurm/mpi4py.sbatch examples/mpi4py_training.py topk --checkpoint FOLDER
"""

import argparse

import numpy as np
from mpi4py import MPI
from sklearn.datasets import load_digits

from paropt_hpc import Averager, Checkpointer  # new

parser = argparse.ArgumentParser(description="Train a small network on handwritten digits.")
parser.add_argument("method", nargs="?", default="4", help="topk, quantized, gossip, or the bits")
parser.add_argument("--steps", type=int, default=600)
parser.add_argument("--checkpoint", metavar="FOLDER", help="save there, and resume from there")
parser.add_argument("--minutes", type=float, default=5, help="between two checkpoints")
args, comm = parser.parse_args(), MPI.COMM_WORLD

pixels, labels = load_digits(return_X_y=True)
x, rng = pixels / 16, np.random.default_rng(comm.rank)
train = np.flatnonzero(np.arange(len(x)) % 5)[comm.rank :: comm.size]  # every fifth is for tests
weights = comm.bcast([rng.normal(0, 0.1, shape) for shape in ((64, 256), (256, 10))])

if args.method.isalpha():  # a method works between nodes; a single node gets the exact mean
    average = Averager(comm, method=args.method)  # new
else:
    average = Averager(comm, bits=float(args.method))  # new
first = 0
if args.checkpoint:
    checkpointer = Checkpointer(args.checkpoint, average, minutes=args.minutes)  # new
    weights, rng = checkpointer.restore((weights, rng))  # new
    first = checkpointer.steps

w1, w2 = weights
for step in range(first, args.steps):
    rate = 0.4 * 0.5 ** (step / 150)  # at a constant rate, the accuracy would keep jumping
    batch = rng.choice(train, 32)
    hidden = np.maximum(x[batch] @ w1, 0)
    odds = np.exp(hidden @ w2)
    error = (odds / odds.sum(1, keepdims=True) - np.eye(10)[labels[batch]]) / len(batch)
    gradients = [x[batch].T @ (error @ w2.T * (hidden > 0)), hidden.T @ error]
    if args.method == "gossip":
        gradients = average.gradients(gradients, at=weights)  # new
    else:
        gradients = average(gradients)  # new, in place of Allreduce and the division by comm.size
    for weight, gradient in zip(weights, gradients, strict=True):
        weight -= rate * gradient
    if args.method == "gossip":
        average(weights, out=weights)  # new
    if args.checkpoint:
        checkpointer.step((weights, rng))  # new
if args.checkpoint:
    checkpointer.save()  # new: a run with more steps continues from here
    checkpointer.close()  # new
if args.method == "gossip":
    average.finish(weights, out=weights)  # new

if comm.rank == 0:
    accuracy = np.mean((np.maximum(x[::5] @ w1, 0) @ w2).argmax(1) == labels[::5])
    sent = average.comm.traffic.bytes_sent
    print(f"{accuracy:.1%} of unseen digits read correctly, {sent / 1e6:.1f} MB sent")
report = average.report()  # new: where the time of a step goes
if comm.rank == 0:
    print(report)
