"""Collectives that move arrays of any dtype between ranks, as bytes.

An array with a part for every rank has the parts in the order of the ranks. The part of a rank for
itself is copied without MPI.
"""

from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import as_int
from paropt_hpc.comm.core.buffers import as_bytes, host_array, in_c_order, in_memory_order
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.errors import CollectiveMismatch, on_every_rank

Bytes = NDArray[np.uint8]


def allgather(transport: Transport, buffer: NDArray[Any], out: NDArray[Any]) -> None:
    """Carry out :meth:`.Communicator.allgather`."""
    began = transport.begin()
    buffer, out = in_memory_order(buffer, out)
    own, result = as_bytes(buffer, writable=False), as_bytes(out, "out")
    check_parts(transport, ("buffer", buffer), ("out", out))
    with transport.collective("allgather", f"{buffer.size} {buffer.dtype} of each rank"):
        transport.entries.allgather(own, result, None)
    transport.finish("allgather", began, *2 * (own.size * (transport.size - 1),))


def broadcast(transport: Transport, buffer: NDArray[Any], root: int = 0) -> None:
    """Carry out :meth:`.Communicator.broadcast`."""
    began = transport.begin()
    root = check_root(transport, root)
    buffer, store = host_array(buffer, "buffer"), None
    if transport.rank != root:
        buffer, _, store = in_c_order(buffer, None)
    elif buffer.flags.fnc:
        buffer = np.ascontiguousarray(buffer)
    flat = as_bytes(buffer, writable=transport.rank != root)
    with transport.collective("broadcast", f"{flat.size} bytes from {root}"):
        transport.entries.broadcast(flat, root)
    if store is not None:
        store()
    volume = (flat.size * (transport.size - 1), 0) if transport.rank == root else (0, flat.size)
    transport.finish("broadcast", began, *volume)


def gather(
    transport: Transport, buffer: NDArray[Any], out: NDArray[Any] | None = None, root: int = 0
) -> None:
    """Carry out :meth:`.Communicator.gather`."""
    began = transport.begin()
    root = check_root(transport, root)
    buffer = host_array(buffer, "buffer")
    own, result, sent, received = as_bytes(buffer, writable=False), None, buffer.nbytes, 0
    if transport.rank == root:
        buffer, out = in_memory_order(buffer, out)
        result = as_bytes(out, "out")
        check_parts(transport, ("buffer", buffer), ("out", out))
        sent, received = 0, result.size - own.size
    with transport.collective("gather", f"{buffer.size} {buffer.dtype} of each rank to {root}"):
        transport.entries.gather(own, result, root)
    transport.finish("gather", began, sent, received)


def scatter(
    transport: Transport, buffer: NDArray[Any] | None, out: NDArray[Any], root: int = 0
) -> None:
    """Carry out :meth:`.Communicator.scatter`."""
    began = transport.begin()
    root = check_root(transport, root)
    out = host_array(out, "out")
    result, whole, sent, received = as_bytes(out, "out"), None, 0, out.nbytes
    if transport.rank == root:
        buffer, out = in_memory_order(buffer, out)
        whole = as_bytes(buffer, writable=False)
        check_parts(transport, ("out", out), ("buffer", buffer))
        sent, received = whole.size - result.size, 0
    with transport.collective("scatter", f"{out.size} {out.dtype} to each rank from {root}"):
        transport.entries.scatter(whole, result, root)
    transport.finish("scatter", began, sent, received)


def alltoall(
    transport: Transport,
    buffer: NDArray[Any],
    out: NDArray[Any],
    send_counts: Sequence[int] | None = None,
    recv_counts: Sequence[int] | None = None,
) -> None:
    """Carry out :meth:`.Communicator.alltoall`."""
    began = transport.begin()
    buffer, out = in_memory_order(buffer, out)
    _check_dtypes(("buffer", buffer), ("out", out))
    own, result = as_bytes(buffer, writable=False), as_bytes(out, "out")
    outgoing = _cut(own, buffer, "buffer", send_counts, transport.size)
    incoming = _cut(result, out, "out", recv_counts, transport.size)
    if np.may_share_memory(buffer, out):
        raise ValueError("out must not overlap buffer; allocate it separately")
    mine = transport.rank
    if outgoing[mine].size != incoming[mine].size:
        raise ValueError(
            f"send_counts[{mine}] and recv_counts[{mine}] must be equal on rank {mine}, got "
            f"{outgoing[mine].size // buffer.itemsize} and {incoming[mine].size // out.itemsize}"
        )
    counts = (list(map(len, parts)) for parts in (outgoing, incoming))
    with transport.collective("alltoall", str(buffer.dtype)):
        _compare_counts(transport, outgoing, incoming)
        transport.entries.alltoall(own, result, *counts)
    sent, received = (sum(map(len, parts)) - len(parts[mine]) for parts in (outgoing, incoming))
    transport.finish("alltoall", began, sent, received)


def check_parts(
    transport: Transport, part: tuple[str, NDArray[Any]], whole: tuple[str, Any]
) -> NDArray[np.uint8]:
    """Check an array against one with a part for every rank; return the part of this rank.

    Each comes with its name for error texts. The dtypes must be equal, and the arrays may overlap
    only if `part` is this rank's part of `whole`.
    """
    _check_dtypes(part, whole)
    (name, array), (whole_name, parts) = part, whole
    if parts.size != transport.size * array.size:
        raise ValueError(
            f"{whole_name} must have {array.size} elements for each of {transport.size} ranks like "
            f"{name}, {transport.size * array.size} in all, got {parts.size}"
        )
    begin = transport.rank * array.nbytes
    flat: Bytes = parts.reshape(-1).view(np.uint8)
    place = flat[begin : begin + array.nbytes]
    if np.may_share_memory(array, parts) and array.ctypes.data != place.ctypes.data:
        raise ValueError(
            f"{name} must be part {transport.rank} of {whole_name}, that of this rank, or not "
            "overlap it; allocate it separately"
        )
    return place


def check_root(transport: Transport, root: int) -> int:
    """Return `root` as an integer; raise ValueError unless it is a rank."""
    if not 0 <= root < transport.size:
        raise ValueError(f"root must be in [0, {transport.size}), got {root}")
    return int(root)


def _check_dtypes(first: tuple[str, NDArray[Any]], second: tuple[str, NDArray[Any]]) -> None:
    (name, array), (other_name, other) = first, second
    if array.dtype != other.dtype:
        raise TypeError(f"{other_name} must be {array.dtype} like {name}, got {other.dtype}")


def _cut(
    flat: Bytes, array: NDArray[Any], name: str, counts: Sequence[int] | None, size: int
) -> list[Bytes]:
    """Split the bytes of an array into the parts of all ranks."""
    argument = "send_counts" if name == "buffer" else "recv_counts"
    counts = as_int(counts)
    if counts is None:
        if array.size % size:
            raise ValueError(
                f"{name} must have the same number of elements for each of {size} ranks, "
                f"got {array.size}; or pass {argument}"
            )
        counts = [array.size // size] * size
    if len(counts) != size or min(counts) < 0 or sum(counts) != array.size:
        raise ValueError(
            f"{argument} must be {size} counts whose sum is {array.size}, the size of {name}, "
            f"got {list(counts)}"
        )
    ends = [end * array.itemsize for end in accumulate(counts)]
    return [flat[begin:end] for begin, end in zip([0, *ends], ends, strict=False)]


def _compare_counts(transport: Transport, outgoing: list[Bytes], incoming: list[Bytes]) -> None:
    """In checking mode, compare the counts of senders and receivers."""
    if not transport.checks:
        return
    own = np.array([[part.size for part in parts] for parts in (outgoing, incoming)])
    gathered = transport.gather_to_check(own.reshape(-1)).reshape(-1, 2, transport.size)
    sent, expected = gathered[:, 0], gathered[:, 1].T
    if (sent != expected).any():
        source, target = np.argwhere(sent != expected)[0]
        raise on_every_rank(
            CollectiveMismatch(
                f"rank {source} sends {sent[source, target]} bytes to rank {target}, which expects "
                f"{expected[source, target]}; send_counts and recv_counts must match"
            )
        )
