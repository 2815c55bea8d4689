"""Ring all-reduce: the bandwidth-optimal sum of a long vector over all ranks.

After Patarasuk and Yuan (J. Parallel Distrib. Comput. 69(2), 2009). Terms:

chunk
    the part of the buffer that one rank owns; chunk c ends where chunk c+1 begins.
segment
    the data of one message: a chunk is sent in segments of equal length, the last one shorter.
step
    every rank sends one chunk to its right neighbour and receives one from its left.

A reduce-scatter is followed by an all-gather, each in P-1 steps; see
``csrc/collectives/algorithms/ring_allreduce.hpp``. The reference implementation below uses the same
segments and the same order, so that its results have the same bits. It is for the tests, and for
installations without the native module.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.comm.core import native
from paropt_hpc.comm.core.buffers import DTYPES, as_numbers, for_kernel, in_c_order
from paropt_hpc.comm.core.message_sizes import UNLIMITED, duplex_bytes
from paropt_hpc.comm.core.mpi4py_names import op_name
from paropt_hpc.comm.core.tags import Tag

if TYPE_CHECKING:
    from mpi4py import MPI


OPS = ("sum", "mean", "min", "max")

DEFAULT_SEGMENT_BYTES = 1024 * 1024

MAX_COUNT = 2**31 - 1
"""The largest count given to one MPI call; MPI's own counts are C ints."""

_TAG = int(Tag.COLLECTIVE)

Wait = Callable[..., None]
"""Waits for a request; arguments: the request, its status, other open ones, and the other rank."""


@whole_numbers
def ring_allreduce(
    comm: MPI.Intracomm,
    buffer: NDArray[Any],
    op: str = "mean",
    *,
    segment_bytes: int = DEFAULT_SEGMENT_BYTES,
    max_count: int = MAX_COUNT,
    backend: str | None = None,
) -> int:
    """Reduce a buffer over all ranks, in place.

    Collective: every rank passes the same size, dtype, `op`, `segment_bytes` and `max_count`.
    Arguments are checked before the first message. The result is bitwise identical on all ranks, in
    every run on the same number of ranks, and from the native module and the reference (except for
    the payload of a NaN from a sum of two NaNs).

    Parameters
    ----------
    comm : mpi4py.MPI.Intracomm
        Messages on it have the tag 7301, so no receive of any tag may be pending.
        `Communicator.allreduce` with ``algorithm="ring"`` has no such limit.
    buffer : ndarray, any shape, contiguous, aligned, writable
        Overwritten with the result; may be empty or shorter than the number of ranks. Of float32,
        float64, float16, bfloat16, int32 or int64.
    op : {"mean", "sum", "min", "max"}
        A NaN on any rank gives NaN.
    segment_bytes : int
        Maximum size in bytes of one message, for 16-bit floats half of it. Where Open MPI sends
        by TCP, messages may also stay below its eager limit.
    max_count : int
        Maximum number of elements in one message, at most 2**31 - 1.
    backend : {"auto", "native", "reference"}, optional
        Default: ``PAROPT_BACKEND``, else ``"auto"``: the native module if it was built.

    Returns
    -------
    int
        Bytes sent by this rank: about 2 (P-1)/P times the size of the buffer, the lower bound.

    Raises
    ------
    TypeError, ValueError
        An argument is invalid.
    MPIMismatchError
        The native module was built against another MPI than mpi4py has loaded.
    RuntimeError
        MPI failed, or a neighbour passed another size; `buffer` is then undefined.
    """
    op, (buffer, _, store) = op_name(op, buffer), in_c_order(buffer, None)
    viewed = map(np.dtype, {"sum": "FDIL", "mean": "FD"}.get(op, ""))  # complex and unsigned
    flat = for_kernel(as_numbers(buffer, dtypes=(*viewed, *DTYPES)), op)
    check_op(op, flat.dtype)
    segment_length(flat.itemsize, segment_bytes, max_count)
    check_communicator(comm)
    module = native.select(backend)
    duplex = duplex_bytes(comm) if comm.Get_size() > 2 else UNLIMITED
    if module is not None and comm.Get_size() > 1:
        limits = segment_bytes, duplex, max_count
        lane = module.Lane(comm.handle, [range(comm.Get_size())], None, limits, [_TAG] * 4)
        sent = int(lane.ring(flat, op))
    else:
        sent = run_reference(comm, flat, op, min(segment_bytes, duplex), max_count)
    store()
    return sent


def wait_for_ever(request: MPI.Request, status: MPI.Status | None, *_: object) -> None:
    """Wait for a request without a timeout."""
    request.Wait(status)


def run_reference(
    comm: MPI.Intracomm,
    flat: NDArray[Any],
    op: str,
    segment_bytes: int,
    max_count: int,
    wait: Wait = wait_for_ever,
    *,
    gather: bool = True,
) -> int:
    """Run :func:`ring_allreduce` without the native module, on checked arguments.

    Without `gather` it ends after the reduce-scatter.
    """
    if comm.Get_size() == 1:
        return 0
    segment = segment_length(max(4, flat.itemsize), segment_bytes, max_count)
    # The caller may have turned NumPy's warnings into errors, but no rank may stop half way.
    with np.errstate(all="ignore"):
        scatter = _narrow_reference if flat.itemsize == 2 else _reference
        sent = scatter(comm, flat, op, segment, wait)
    if gather:
        bits = np.asarray(flat).view(f"u{flat.itemsize}")
        sent += _walk(comm, bits, segment, 0, lambda one: bits[one.incoming], lambda _: None, wait)
    return sent * flat.itemsize


def ring_volume(n: int, itemsize: int, rank: int, size: int) -> tuple[int, int]:
    """Return the bytes that one rank sends and receives in a ring all-reduce of n elements.

    That is twice the size of the buffer less two chunks: a rank does not send its own chunk in the
    first phase, nor that of its right neighbor in the second.
    """
    if size == 1:
        return 0, 0
    own, right, left = (
        chunk_begin(n, size, chunk + 1) - chunk_begin(n, size, chunk)
        for chunk in (rank, (rank + 1) % size, (rank - 1) % size)
    )
    return (2 * n - own - right) * itemsize, (2 * n - own - left) * itemsize


def check_op(op: str, dtype: np.dtype[Any], ops: tuple[str, ...] = OPS) -> None:
    """Raise ValueError unless `op` is one of `ops`, TypeError if it does not support the dtype."""
    if op not in ops:
        raise ValueError(f"op must be one of {', '.join(ops)}, got {op!r}")
    whole = dtype.kind in "iub"
    if op == "mean" and whole:
        raise TypeError(
            f"op 'mean' needs floats, got {dtype}; take the sum, or keep the data as floats"
        )
    if op in ("min", "max") and dtype.kind == "c":
        raise TypeError(f"op {op!r} needs real numbers, got {dtype}; reduce abs(buffer)")
    if op in ("and", "or", "xor") and not whole:
        raise TypeError(f"op {op!r} needs integers or bool, got {dtype}")


def check_communicator(comm: MPI.Intracomm) -> None:
    """Raise ValueError for a null communicator and for an inter-communicator."""
    if not comm or comm.Is_inter():
        raise ValueError(f"comm must be an intra-communicator that is not freed, got {comm!r}")


def chunk_begin(n: int, size: int, chunk: int) -> int:
    """Return the start of a chunk; lengths differ by at most one, the longer ones are first."""
    return chunk * (n // size) + min(chunk, n % size)


def segment_length(itemsize: int, segment_bytes: int, max_count: int) -> int:
    """Return the number of elements in one segment, at least 1."""
    if segment_bytes < 1:
        raise ValueError(f"segment_bytes must be at least 1, got {segment_bytes}")
    if not 1 <= max_count <= MAX_COUNT:
        raise ValueError(f"max_count must be in [1, {MAX_COUNT}], got {max_count}")
    return max(1, min(segment_bytes // itemsize, max_count))


def workspace_length(n: int, size: int, segment: int) -> int:
    """Return the number of elements in the workspace: two segments, at most two chunks."""
    return 0 if size == 1 else 2 * min(segment, chunk_begin(n, size, 1))


class Item(NamedTuple):
    """One exchange of a phase: the segments that a rank sends and receives."""

    number: int
    outgoing: slice
    incoming: slice
    last_step: bool


def schedule(n: int, rank: int, size: int, segment: int, lag: int) -> Iterator[Item]:
    """Yield the items of one phase: the reduce-scatter with `lag` 1, the all-gather with `lag` 0.

    In step s the rank sends chunk ``rank - lag - s`` and receives the one before it, modulo the
    number of ranks. Shorter chunks may end with an empty segment, which is not sent.
    """
    segments = -(-chunk_begin(n, size, 1) // segment)

    def piece(step: int, number: int, lag: int) -> slice:
        chunk = (rank - lag - step) % size
        end = chunk_begin(n, size, chunk + 1)
        begin = min(end, chunk_begin(n, size, chunk) + number * segment)
        return slice(begin, min(end, begin + segment))

    for step in range(size - 1):
        for number in range(segments):
            yield Item(
                step * segments + number,
                piece(step, number, lag),
                piece(step, number, lag + 1),
                step == size - 2,
            )


def _reference(comm: MPI.Intracomm, flat: NDArray[Any], op: str, segment: int, wait: Wait) -> int:
    size = comm.Get_size()
    half = min(segment, chunk_begin(flat.size, size, 1))
    workspace = np.empty(workspace_length(flat.size, size, segment), flat.dtype)

    def slot(item: Item) -> NDArray[Any]:
        begin = item.number % 2 * half
        return workspace[begin : begin + item.incoming.stop - item.incoming.start]

    def arrived(item: Item) -> None:
        own = flat[item.incoming]
        _fold(op, own, slot(item))
        # In the last step the sum is complete at its owner; divide before the all-gather.
        if op == "mean" and item.last_step:
            own /= flat.dtype.type(size)

    return _walk(comm, flat, segment, 1, slot, arrived, wait)


def _narrow_reference(
    comm: MPI.Intracomm, flat: NDArray[Any], op: str, segment: int, wait: Wait
) -> int:
    """Reduce 16-bit floats: chunks go directly to their owners, see ``ring_allreduce.hpp``."""
    chunks = np.array_split(flat, comm.Get_size())
    starts = range(0, chunks[0].size, segment)
    return sum(
        _scatter(comm, [one[at : at + segment] for one in chunks], op, wait) for at in starts
    )


def _scatter(comm: MPI.Intracomm, chunks: list[NDArray[Any]], op: str, wait: Wait) -> int:
    """Send each rank its chunk, and reduce that of this rank in float32; return elements sent."""
    from mpi4py import MPI

    rank, size, status, sent = comm.Get_rank(), comm.Get_size(), MPI.Status(), 0
    wide = chunks[rank].astype(np.float32)
    received = np.empty_like(chunks[rank])
    for step in range(1, size):
        owner, source = (rank + step) % size, (rank - step) % size
        outgoing, incoming = chunks[owner].view(np.uint16), received.view(np.uint16)
        receive, send = comm.Irecv(incoming, source, _TAG), comm.Isend(outgoing, owner, _TAG)
        wait(receive, status, [send], source)
        wait(send, None, (), owner)
        _check_length(status, incoming)
        sent += outgoing.size
        _fold(op, wide, received.astype(np.float32))
    if op == "mean":
        wide /= np.float32(size)
    chunks[rank][:] = wide
    return sent


def _walk(
    comm: MPI.Intracomm,
    flat: NDArray[Any],
    segment: int,
    lag: int,
    place: Callable[[Item], NDArray[Any]],
    arrived: Callable[[Item], None],
    wait: Wait,
) -> int:
    """Run one phase, with the next receive always posted; return the number of elements sent."""
    from mpi4py import MPI

    rank, size = comm.Get_rank(), comm.Get_size()
    left, right = (rank - 1) % size, (rank + 1) % size
    status = MPI.Status()
    sends = [MPI.Request(), MPI.Request()]
    sent = 0

    def expect(item: Item | None) -> MPI.Request:
        if item is None or item.incoming.start == item.incoming.stop:
            return MPI.Request()
        return comm.Irecv(place(item), left, _TAG)

    items = schedule(flat.size, rank, size, segment, lag)
    item = next(items, None)
    receive = expect(item)
    while item is not None:
        following = next(items, None)
        next_receive = expect(following)
        outgoing = flat[item.outgoing]
        wait(sends[item.number % 2], None, [*sends, receive, next_receive], right)
        if outgoing.size:
            sends[item.number % 2] = comm.Isend(outgoing, right, _TAG)
            sent += outgoing.size
        wait(receive, status, [*sends, next_receive], left)
        _check_length(status, place(item))
        arrived(item)
        item, receive = following, next_receive
    for send in sends:
        wait(send, None, sends, right)
    return sent


def _check_length(status: MPI.Status, place: NDArray[Any]) -> None:
    count = status.Get_count() // place.dtype.itemsize if place.size else 0
    if count != place.size:
        raise RuntimeError(
            f"ring all-reduce: a segment of {count} elements arrived where {place.size} were "
            "expected; all ranks must pass the same size, dtype, segment_bytes and max_count"
        )


def _fold(op: str, own: NDArray[Any], received: NDArray[Any]) -> None:
    if op in ("sum", "mean"):
        np.add(received, own, out=own)
        return
    # Not numpy.minimum: whether it returns -0.0 or +0.0 for these two depends on the processor.
    take = received < own if op == "min" else received > own
    take |= np.isnan(received)
    np.copyto(own, received, where=take)
