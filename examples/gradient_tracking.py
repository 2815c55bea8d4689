"""Gossip with Adam and gradient tracking; each rank sees only some of the ten digits.

mpiexec -n 4 python -m mpi4py examples/gradient_tracking.py [--overlap] [--checkpoint FOLDER]
"""

import argparse

import numpy as np
from mpi4py import MPI
from sklearn.datasets import load_digits

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.comm import Communicator

parser = argparse.ArgumentParser(description="Train a small network on digits, sorted by class.")
parser.add_argument("--steps", type=int, default=400)
parser.add_argument("--overlap", action="store_true", help="mix the weights during the next step")
parser.add_argument("--checkpoint", metavar="FOLDER", help="save there, and resume from there")
args = parser.parse_args()
comm = Communicator(MPI.COMM_WORLD)

pixels, labels = load_digits(return_X_y=True)
x = pixels / 16
train = np.flatnonzero(np.arange(len(x)) % 5)  # every fifth is for tests
own = np.array_split(train[labels[train].argsort(kind="stable")], comm.size)[comm.rank]
rng = np.random.default_rng(comm.rank)
weights = np.random.default_rng(0).normal(0, 0.1, (64 + 10, 128))  # both layers
mean, square, offset = (np.zeros_like(weights) for _ in range(3))


def gradient_of(batch):
    """Return that of the cross-entropy."""
    hidden = np.maximum(x[batch] @ weights[:64], 0)
    odds = np.exp(hidden @ weights[64:].T)
    error = (odds / odds.sum(1, keepdims=True) - np.eye(10)[labels[batch]]) / len(batch)
    return np.vstack([x[batch].T @ (error @ weights[64:] * (hidden > 0)), error.T @ hidden])


by_nodes = comm.shape.nodes > 1  # on one machine, let each rank stand for a node
gossip = Averager(comm, method="gossip", hierarchical=by_nodes, overlap=args.overlap)
track = Averager(comm, method="gossip", hierarchical=by_nodes, mixing_momentum=0)
rate = 0.005 * (comm.shape.nodes if by_nodes else comm.size) ** 0.25

first = 0
if args.checkpoint:
    checkpointer = Checkpointer(args.checkpoint, gossip, track)
    weights, mean, square, offset, rng = checkpointer.restore((weights, mean, square, offset, rng))
    first = checkpointer.steps

for step in range(first + 1, args.steps + 1):
    gradient = gradient_of(rng.choice(own, 32))
    tracked = track(gradient + offset)  # an estimate of the mean gradient of all nodes
    offset = tracked - gradient
    mean += 0.1 * (tracked - mean)
    square += 0.001 * (tracked**2 - square)
    direction = mean / (1 - 0.9**step) / (np.sqrt(square / (1 - 0.999**step)) + 1e-8)
    weights = gossip(weights - rate * 0.5 ** (step / 150) * direction)
    if args.checkpoint:
        checkpointer.step((weights, mean, square, offset, rng))
if args.checkpoint:
    checkpointer.save()
    checkpointer.close()
weights = gossip.finish(weights)

if comm.rank == 0:
    scores = np.maximum(x[::5] @ weights[:64], 0) @ weights[64:].T
    loss = np.mean(np.logaddexp.reduce(scores, 1) - scores[np.arange(len(scores)), labels[::5]])
    accuracy = np.mean(scores.argmax(1) == labels[::5])
    print(f"{accuracy:.1%} of unseen digits read correctly, at a loss of {loss:.6f}")
