"""Lets the ranks of an island each build a part of a generation."""

import time
from collections.abc import Callable

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.patience import AdaptiveTimeout
from paropt_hpc.metaheuristics.algorithms.algorithm import Array


def divided_rows(comm: Communicator, build: Callable[[int, int], Array], count: int) -> Array:
    """Return `count` rows, of which ``build(begin, end)`` makes this rank's; collective."""
    begun, patience = time.perf_counter(), AdaptiveTimeout(comm)
    own = build(count * comm.rank // comm.size, count * (comm.rank + 1) // comm.size)
    if len(own):
        patience.learn(time.perf_counter() - begun)
    with patience.waiting():
        parts = comm.allgather_bytes(own.ravel().view(np.uint8))
    return np.concatenate(parts).view(own.dtype).reshape(count, -1)
