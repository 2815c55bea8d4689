"""The native entries of a communicator; see ``csrc/bindings/mpi_entries.hpp``."""

from collections.abc import Callable
from dataclasses import dataclass, fields
from types import ModuleType
from typing import Any

from paropt_hpc.comm.core.buffers import host_array
from paropt_hpc.kernels import device

FIRST_TAG = 24576  # of the user's messages; smaller tags are for collectives and mailboxes

Entry = Callable[..., int | None]


@dataclass(frozen=True, slots=True)
class Entries:
    """A function for each operation, which returns None if Python must look at its arguments."""

    allreduce: Entry
    allgather: Entry
    reduce_scatter: Entry
    neighbor_exchange: Entry
    broadcast: Entry
    alltoall: Entry
    gather: Entry
    scatter: Entry
    barrier: Entry
    sparse_allreduce: Callable[..., Any]
    send: Entry
    recv: Entry
    swap: Entry
    take_traffic: Callable[[], Any]


def _decline(*_: object) -> None:
    """Leave a call to Python; unlike a lambda, this lets a serial communicator be pickled."""


NO_ENTRIES = Entries(*[_decline] * len(fields(Entries)))


def entries_of(
    module: ModuleType,
    lane: Any,
    on_error: Callable[[BaseException, list[object]], None],
    *,
    counted: bool,
) -> Entries:
    """Return entries that announce and count their calls, or ones that leave it to the caller."""
    from mpi4py import MPI

    ops = MPI.SUM, "mean", MPI.MIN, MPI.MAX
    made = module.Entries(lane, counted, _as_array, on_error, ops, (FIRST_TAG, last_tag()))
    return Entries(**made.functions(), take_traffic=made.take_traffic)


def last_tag() -> int:
    """Return the largest tag of the MPI library."""
    from mpi4py import MPI

    # The standard gives this attribute to the world only, and so does Open MPI 4.1.
    return int(MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767)


def _as_array(given: object) -> object:
    on_host = getattr(given, "is_cpu", False) or not device.is_device(given)
    return host_array(given, "buffer") if on_host else None
