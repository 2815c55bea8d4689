"""The self-test of the calls that move arrays between ranks.

Each function makes its calls with parts of about n entries. It returns what has arrived, and what
this rank expects. Entries are whole numbers that depend on the sender, the receiver and the place,
so that a part in the wrong place shows, and sums are exact.
"""

import time
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator, topology

Outcome = tuple[list[Any], list[Any]]

_MAX_ENTRIES = 1 << 19  # from all ranks together
_MAX_GRAPH = 64  # ranks of a topology, since each of them stores all edges
_DELAY = 0.05  # seconds by which one rank is late for the barrier


def check(comm: Communicator, name: str, sizes: Iterable[int]) -> None:
    """Raise on all ranks if one of `CALLS` gives a wrong result on any; collective."""
    for n in sorted({min(n, 1 + _MAX_ENTRIES // comm.size) for n in sizes}):
        got, expected = CALLS[name](comm, n)
        with comm.raise_on_all_ranks():
            if len(got) != len(expected) or not all(map(np.array_equal, got, expected)):
                raise ArithmeticError(f"{name} of {n} entries is wrong")


def check_barrier(comm: Communicator) -> None:
    """Raise if a rank leaves the barrier before the last one enters it; collective."""
    began = time.monotonic()
    comm.gather_scalars(0)  # so the last rank sleeps only after all have read their clocks
    if comm.rank == comm.size - 1:
        time.sleep(_DELAY)
    comm.barrier()
    if time.monotonic() - began < _DELAY / 2:
        raise ArithmeticError("the barrier does not wait for the last rank")


def _part(n: int, sender: float, receiver: int = 0) -> NDArray[np.float64]:
    return np.arange(1.0, n + 1) + 3 * sender + 1009 * receiver


def _outgoing(comm: Communicator, n: int, period: int = 1) -> list[NDArray[Any]]:
    """Return a part for each rank. Their lengths differ if `period` is above 1."""
    return [_part(n + (comm.rank + 2 * to) % period, comm.rank, to) for to in range(comm.size)]


def _incoming(comm: Communicator, n: int, period: int = 1) -> list[NDArray[Any]]:
    """Return what `_outgoing` has for this rank, on each rank."""
    return [_part(n + (by + 2 * comm.rank) % period, by, comm.rank) for by in range(comm.size)]


def _allgather(comm: Communicator, n: int) -> Outcome:
    comm.allgather(_part(n, comm.rank), out := np.zeros((comm.size, n)))
    return list(out), [_part(n, rank) for rank in range(comm.size)]


def _gather(comm: Communicator, n: int) -> Outcome:
    root = n % comm.size
    comm.gather(_part(n, comm.rank, root), out := np.zeros((comm.size, n)), root)
    return (list(out), _incoming(comm, n)) if comm.rank == root else ([], [])


def _scatter(comm: Communicator, n: int) -> Outcome:
    root = n % comm.size
    comm.scatter(np.array(_outgoing(comm, n)), out := np.zeros(n), root)
    return [out], [_part(n, root, comm.rank)]


def _reduce_scatter(comm: Communicator, n: int) -> Outcome:
    comm.reduce_scatter(np.array(_outgoing(comm, n)), out := np.zeros(n))
    return [out], [sum(_incoming(comm, n))]


def _iallreduce(comm: Communicator, n: int) -> Outcome:
    total, largest = _part(n, comm.rank), _part(n, comm.rank)
    for request in comm.iallreduce(total), comm.iallreduce(largest, "max"):
        request.wait()
    return [total, largest], [comm.size * _part(n, (comm.size - 1) / 2), _part(n, comm.size - 1)]


def _alltoall(comm: Communicator, n: int) -> Outcome:
    comm.alltoall(np.array(_outgoing(comm, n)), even := np.zeros((comm.size, n)))
    sent, expected = _outgoing(comm, n, 3), _incoming(comm, n, 3)
    uneven = np.zeros(sum(map(len, expected)))
    comm.alltoall(np.concatenate(sent), uneven, list(map(len, sent)), list(map(len, expected)))
    return [even, uneven], [_incoming(comm, n), np.concatenate(expected)]


def _alltoall_bytes(comm: Communicator, n: int) -> Outcome:
    arrived = comm.alltoall_bytes([one.view(np.uint8) for one in _outgoing(comm, n, 3)])
    return [one.copy() for one in arrived], [one.view(np.uint8) for one in _incoming(comm, n, 3)]


def _swap(comm: Communicator, n: int) -> Outcome:
    expected = _incoming(comm, n, 3)
    comm.swap(_outgoing(comm, n, 3), arrived := [np.zeros_like(one) for one in expected])
    return arrived, expected


def _gather_vectors(comm: Communicator, n: int) -> Outcome:
    rows = comm.gather_vectors(_part(n, comm.rank).tolist())
    return list(rows), [_part(n, rank) for rank in range(comm.size)]


def _gather_texts(comm: Communicator, n: int) -> Outcome:
    texts = [f"{rank}é" * n for rank in range(comm.size)]
    return comm.gather_texts(texts[comm.rank]), texts


def _neighbor_exchange_bytes(comm: Communicator, n: int) -> Outcome:
    """Exchange on rings of distant ranks, which `split` groups."""
    groups = -(-comm.size // _MAX_GRAPH)
    members = range(comm.rank % groups, comm.size, groups)
    with comm.split(members[0]) as group:
        ring = topology.ring(group.size)
        own = _part(n + comm.rank % 3, comm.rank).view(np.uint8)
        arrived = [one.payload.copy() for one in group.neighbor_exchange_bytes(own, ring)]
        senders = [members[one] for one in ring.neighbors(group.rank).sources]
    return arrived, [_part(n + rank % 3, rank).view(np.uint8) for rank in senders]


def _subgroup(comm: Communicator, n: int) -> Outcome:
    members = list(range(comm.rank % 2, comm.size, 2))[::-1]
    with comm.subgroup(members) as group:
        group.allgather(_part(n, comm.rank), out := np.zeros((group.size, n)))
    return list(out), [_part(n, rank) for rank in members]


def _point_to_point(comm: Communicator, n: int) -> Outcome:
    """Send to the next rank and to the opposite one, which is likely on another node."""
    got, expected = [], []
    for distance in sorted({1 % comm.size, comm.size // 2} - {0}):
        to = (comm.rank + distance) % comm.size
        by = (comm.rank - distance) % comm.size
        first, second = np.zeros((2, n))
        receiving = comm.irecv(first, by, tag=1)
        comm.send(_part(n, comm.rank, to), to, tag=1)
        receiving.wait()
        sending = comm.isend(-_part(n, comm.rank, to), to, tag=2)
        got += [comm.recv(second, by, tag=2), first, second]
        sending.wait()
        expected += [by, _part(n, by, comm.rank), -_part(n, by, comm.rank)]
    return got, expected


CALLS: dict[str, Callable[[Communicator, int], Outcome]] = {
    "iallreduce": _iallreduce,
    "reduce_scatter": _reduce_scatter,
    "allgather": _allgather,
    "gather": _gather,
    "scatter": _scatter,
    "alltoall": _alltoall,
    "alltoall_bytes": _alltoall_bytes,
    "swap": _swap,
    "gather_vectors": _gather_vectors,
    "gather_texts": _gather_texts,
    "neighbor_exchange_bytes": _neighbor_exchange_bytes,
    "subgroup": _subgroup,
    "send, recv, isend, irecv": _point_to_point,
}
