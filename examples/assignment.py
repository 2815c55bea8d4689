"""Assign 36 departments to the rooms of a floor, so that people walk as little as possible.

Run it with or without ``mpiexec -n 2``: the result is the same. It needs Numba.
"""

import numba
import numpy as np
from mpi4py import MPI

from paropt_hpc import minimize
from paropt_hpc.metaheuristics import Permutation

N = 36
rooms = np.array([divmod(room, 6) for room in range(N)])
distance = np.abs(rooms[:, None] - rooms).sum(axis=2)
trips = np.triu(np.random.default_rng(0).poisson(0.2, (N, N)), 1)
trips = trips + trips.T  # between two departments


def walking(room: np.ndarray) -> float:
    """Return the length of all trips, if department i is in room[i]."""
    return (trips * distance[room[:, None], room]).sum() / 2


@numba.njit
def swap(room: np.ndarray, rng: np.random.Generator) -> float:
    """Let two departments trade rooms, and return how that changes `walking`."""
    i, j = rng.integers(0, N), rng.integers(0, N)
    change = 0.0
    for k in range(N):
        if k != i and k != j:
            farther = distance[room[j], room[k]] - distance[room[i], room[k]]
            change += (trips[i, k] - trips[j, k]) * farther
    room[i], room[j] = room[j], room[i]
    return change


# Thousands of compiled moves lead to each evaluation.
result = minimize(walking, Permutation(N), evaluations=1000, options={"move": swap})
if MPI.COMM_WORLD.rank == 0:
    print(f"walking falls from {walking(np.arange(N)):.0f} to {result.fun:.0f} with this plan:")
    print(np.argsort(result.x).reshape(6, 6))
