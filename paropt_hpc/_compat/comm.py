"""The functions of 2dad7c3 that are methods or exchanges today."""

from collections import defaultdict
from pathlib import Path
from typing import Any

from paropt_hpc import exchange
from paropt_hpc.comm import Communicator, Request
from paropt_hpc.comm.network.cost_model import Table
from paropt_hpc.kernels.message import header
from paropt_hpc.runs import write_atomically


def start(
    self: Communicator, buffer: Any, op: str = "mean", algorithm: str = "auto", out: Any = None
) -> Request:
    """Start an all-reduce; unlike `iallreduce`, by default of the mean."""
    return self.iallreduce(buffer, op, algorithm, out)


def neighbor_exchange(comm: Communicator, *args: Any, **kwargs: Any) -> Any:
    """Call the method of this name."""
    return comm.neighbor_exchange(*args, **kwargs)


def neighbor_exchange_bytes(comm: Communicator, *args: Any, **kwargs: Any) -> Any:
    """Call the method of this name."""
    return comm.neighbor_exchange_bytes(*args, **kwargs)


class _Memories(defaultdict[tuple[int, int], exchange.SumMemory]):
    """By bucket and length: the communicator kept what the caller keeps today."""

    def __init__(self) -> None:
        super().__init__(exchange.SumMemory)


def sparse_allreduce(
    comm: Communicator,
    message: Any,
    dense_out: Any,
    scheme: str = "auto",
    *,
    op: str = "sum",
    keep: int | None = None,
    bucket: int = 0,
) -> exchange.SparseResult:
    """Sum the messages of all ranks, with the ranges of the last call for this bucket."""
    memory = comm._transport.cached(_Memories)[bucket, header(message).n]
    return exchange.sparse_allreduce(
        comm, message, dense_out, scheme, op=op, keep=keep, memory=memory
    )


def remembered_ranges(comm: Communicator, n: int, bucket: int = 0) -> Any:
    """Return the bounds of the ranges for the next call, or None."""
    return comm._transport.cached(_Memories)[bucket, n].bounds


def remember_ranges(comm: Communicator, n: int, bounds: Any, bucket: int = 0) -> None:
    """Set the bounds of the ranges for the next call."""
    comm._transport.cached(_Memories)[bucket, n] = exchange.SumMemory(bounds)


def save_table(self: Table, path: Path) -> None:
    """Write a table of collectives."""
    path.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(path, self.to_json())
