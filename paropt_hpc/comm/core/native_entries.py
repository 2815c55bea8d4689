"""The entries of a communicator's endpoint; see ``csrc/bindings/mpi_call.hpp``."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

Entry = Callable[..., Any]


def _decline(*_: object) -> None:
    """Leave a call to Python; unlike a lambda, this lets a serial communicator be pickled."""


@dataclass(frozen=True, slots=True)
class Entries:
    """A function for each operation. Those that count return None for unusual arguments."""

    allreduce: Entry = _decline
    iallreduce: Entry = _decline
    allgather: Entry = _decline
    reduce_scatter: Entry = _decline
    neighbor_exchange: Entry = _decline
    broadcast: Entry = _decline
    alltoall: Entry = _decline
    gather: Entry = _decline
    scatter: Entry = _decline
    barrier: Entry = _decline
    average_pieces: Entry = _decline
    in_node: Entry = _decline
    sparse_allreduce: Entry = _decline
    top_k: Entry = _decline
    few_bits: Entry = _decline
    delta: Entry = _decline
    gossip: Entry = _decline
    track: Entry = _decline
    send: Entry = _decline
    recv: Entry = _decline
    isend: Entry = _decline
    irecv: Entry = _decline
    swap: Entry = _decline
    post: Entry = _decline
    allgather_bytes: Entry = _decline
    alltoall_bytes: Entry = _decline
    neighbor_exchange_bytes: Entry = _decline
    rounded_allreduce: Entry = _decline
    rounded_iallreduce: Entry = _decline


NO_ENTRIES = Entries()
