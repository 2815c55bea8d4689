"""The two halves of an all-reduce inside a node, for exchanges that compress between nodes.

Both are collective over the ranks of one node, and work in place. `shares` has a slice for each of
these ranks, which may be empty. What stays in the node is not counted as traffic. Vectors on a GPU
stay there; all ranks of the communicator must have called `gpu.route_choice.connect` before.
"""

from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.communicator import Communicator
from paropt_hpc.comm.gpu import sums
from paropt_hpc.kernels import device
from paropt_hpc.kernels.array_list import Vector

_OPERATION = "swap"
_MAX_DIVISOR = 2**31 - 1


def nodes_of(comm: Communicator) -> tuple[tuple[int, ...], ...]:
    """Return the ranks of every node; local."""
    return comm.transport.nodes


def reduce_in_node(
    comm: Communicator, vector: NDArray[Any], shares: Sequence[slice], divisor: int = 1
) -> None:
    """Replace this rank's share by its sum over the node, in the order of the ranks, and divide."""
    own = vector[shares[comm.node_ranks.index(comm.rank)]]
    if device.is_device(vector):
        at_once = divisor if len(shares) > 1 and _divides_in_one_pass(own, divisor) else 1
        _on_device(comm, partial(sums.reduce_in_node, divisor=at_once), vector, shares)
        if divisor != at_once:
            device.divide(own, divisor)
    elif comm.transport.group is not None:
        reduce_arrays(comm, vector, shares, own, divisor)
    else:
        if len(shares) > 1:
            rows = np.empty((len(shares), own.size), own.dtype)
            _swap(comm, [vector[share] for share in shares], list(rows))
            with np.errstate(all="ignore"):
                own[:] = reduce(np.add, rows.astype(np.float32) if own.itemsize == 2 else rows)
        _divide(own, divisor)


def gather_in_node(comm: Communicator, vector: NDArray[Any], shares: Sequence[slice]) -> None:
    """Give every rank the shares of all."""
    if device.is_device(vector):
        _on_device(comm, sums.gather_in_node, vector, shares)
    elif comm.transport.group is not None:
        gather_arrays(comm, vector, shares, vector[shares[comm.node_ranks.index(comm.rank)]])
    elif len(shares) > 1:
        parts = [vector[share] for share in shares]
        _swap(comm, [parts[comm.node_ranks.index(comm.rank)]] * len(parts), parts)


def _on_device(
    comm: Communicator, run: Callable[..., None], vector: Any, shares: Sequence[slice]
) -> None:
    if len(shares) > 1:
        began = comm.transport.begin()
        with comm.transport.announce("allreduce"):
            run(comm.transport, vector, shares)
        comm.transport.count_wait(_OPERATION, began)


def reduce_arrays(
    comm: Communicator, arrays: Vector, shares: Sequence[slice], own: NDArray[Any], divisor: int
) -> None:
    """Do what `reduce_in_node` does on other ranks, into `own`; it needs shared memory."""
    in_one_pass = _divides_in_one_pass(own, divisor)
    _in_memory(comm, arrays, shares, own, divisor if in_one_pass else 1)
    if not in_one_pass:
        _divide(own, divisor)


def gather_arrays(
    comm: Communicator, arrays: Vector, shares: Sequence[slice], own: NDArray[Any]
) -> None:
    """Do what `gather_in_node` does on other ranks, from `own`; it needs shared memory."""
    _in_memory(comm, arrays, shares, own, 0)


def _divides_in_one_pass(own: NDArray[Any], divisor: int) -> bool:
    # The kernels would round 16-bit floats only after the division.
    return own.dtype.char in "fd" and divisor < _MAX_DIVISOR


def _divide(own: NDArray[Any], divisor: int) -> None:
    if divisor != 1:
        with np.errstate(all="ignore"):
            own /= divisor


def _in_memory(
    comm: Communicator, arrays: Vector, shares: Sequence[slice], own: NDArray[Any], divisor: int
) -> None:
    transport = comm.transport
    began = transport.begin()
    with transport.announce("allreduce"):
        transport.entries.in_node(arrays, shares, own, divisor)
    transport.finish(_OPERATION, began, 0, 0)


def _swap(comm: Communicator, *both: Sequence[NDArray[Any]]) -> None:
    nothing = np.empty(0, np.uint8)
    by_rank = (dict(zip(comm.node_ranks, parts, strict=True)) for parts in both)
    outgoing, incoming = ([one.get(rank, nothing) for rank in range(comm.size)] for one in by_rank)
    counter = comm.traffic.operations[_OPERATION]
    before = counter.bytes_sent, counter.bytes_received
    comm.swap(outgoing, incoming, _OPERATION)
    counter = comm.traffic[_OPERATION]  # this collects the native counters
    counter.bytes_sent, counter.bytes_received = before
