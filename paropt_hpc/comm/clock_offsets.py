"""Offsets between the clocks of the ranks."""

import time

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.communicator import Communicator
from paropt_hpc.comm.core.tags import Tag


def clock_offsets(comm: Communicator, rounds: int = 20) -> NDArray[np.float64]:
    """Return the seconds to add to each rank's ``perf_counter`` to get that of rank 0; collective.

    Rank 0 asks every other rank for its time in several rounds. The round with the shortest round
    trip counts; the answer is assumed to be from its middle (D. Mills, "Internet time
    synchronization: the network time protocol", IEEE Transactions on Communications 39(10), 1991).
    The error is at most half of the round trip.
    """
    offsets = np.zeros(comm.size)
    if comm.size == 1:
        return offsets
    for rank in range(1, comm.size):
        if comm.rank == 0:
            offsets[rank] = min(_ask(comm, rank) for _ in range(rounds))[1]
        elif comm.rank == rank:
            for _ in range(rounds):
                _answer(comm)
    comm.broadcast(offsets)
    return offsets


def _ask(comm: Communicator, rank: int) -> tuple[float, float]:
    """Return the seconds of one round trip, and the offset measured by it."""
    theirs = np.empty(1)
    transport = comm.transport
    answer = transport.mpi.Irecv(theirs, rank, Tag.CLOCK)
    begun = time.perf_counter()
    question = transport.mpi.Isend(np.zeros(1), rank, Tag.CLOCK)
    transport.complete([question, answer], "clock_offsets")
    end = time.perf_counter()
    return end - begun, (begun + end) / 2 - float(theirs[0])


def _answer(comm: Communicator) -> None:
    transport = comm.transport
    transport.complete([transport.mpi.Irecv(np.empty(1), 0, Tag.CLOCK)], "clock_offsets")
    now = np.array([time.perf_counter()])
    transport.complete([transport.mpi.Isend(now, 0, Tag.CLOCK)], "clock_offsets")
