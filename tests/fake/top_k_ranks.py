"""Low-rank plus Top-k with threads for ranks."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from paropt_hpc.exchange.top_k import plan
from paropt_hpc.exchange.top_k.mean import TopKMean
from paropt_hpc.exchange.top_k.operations import Operations
from paropt_hpc.exchange.top_k.schedule import Schedule
from paropt_hpc.kernels.backend import native_module

SHAPE = 96, 160


def layout_of(shapes, bits):
    return plan.layout_of(plan.consecutive(shapes), bits)


class Peer:
    def __init__(self, rank, board, barrier):
        self.rank, self.size, self.board, self.barrier = rank, len(board), board, barrier

    def swap(self, outgoing, incoming):
        self.board[self.rank] = outgoing
        self.barrier.wait()
        for sent, arriving in zip(self.board, incoming, strict=True):
            arriving[:] = sent[self.rank]
        self.barrier.wait()


class Ranks:
    def __init__(self, size, shapes=(SHAPE,), bits=1, start=10, late=True, holds=False):
        layout, self.n = layout_of(shapes, bits), sum(map(math.prod, shapes))
        self.schedule, self.steps = Schedule([layout], bits, start), 0
        self.schedule.is_late = late  # also for small matrices
        shared = [None] * size, threading.Barrier(size, timeout=20)
        self.means = [
            TopKMean(Peer(rank, *shared), Operations(), layout, holds=holds) for rank in range(size)
        ]

    def step(self, gradients, dtype=np.float32):
        """Return the mean, which must be equal on all ranks; rank r has r + 1 OpenMP threads."""
        self.steps += 1
        found = np.array(gradients, dtype).reshape(len(self.means), -1)

        def average(rank):
            if native := native_module():
                native.set_openmp_threads(rank + 1)
            return self.means[rank].average([found[rank]], self.schedule.step(self.steps))

        with ThreadPoolExecutor(len(found)) as threads:
            self.sent = list(threads.map(average, range(len(found))))
        assert len({one.tobytes() for one in found}) == 1
        return found[0].reshape(np.shape(gradients)[1:])
