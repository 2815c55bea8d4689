"""The endpoint of a communicator in Python: without the native module, and for a single rank.

It has the methods and the entries of the native one, in ``csrc/bindings/mpi.cpp``, whose sums have
the same bits. Its entries take checked vectors, and leave the counting to their callers.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.allreduce.ring_allreduce import run_reference, segment_length
from paropt_hpc.comm.core.buffers import grown
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.native_endpoint import abandoned
from paropt_hpc.comm.core.native_entries import Entries, Entry
from paropt_hpc.comm.core.polling import drive_mpi
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.gpu_context import in_gpu_context

if TYPE_CHECKING:
    from mpi4py import MPI

Vector = NDArray[Any]
Addressed = Sequence[tuple[Any, Vector]]  # ranks and buffers


class PythonEndpoint:
    """Moves the data of a transport by mpi4py."""

    def __init__(self, transport: Transport) -> None:
        self._transport, self._rank, self._size = transport, transport.rank, transport.size
        self._scratch = np.empty(0, np.uint8)
        self._open: deque[_Messages] = deque()  # kept even if the program drops them

    def entries(self, counts: bool, defers: bool) -> dict[str, Entry]:
        """Return entries by name: none that count or that only start their collectives."""
        names = () if counts or defers else Entries.__slots__
        return {name: getattr(self, name) for name in names if hasattr(self, name)}

    def _ignore(self, *_: object) -> None:
        """Do nothing: there is no board of the node, no thread, and only one algorithm."""

    enter = leave = beat = fail = stop = can_start = _ignore
    set_timeout = set_plans = take_traffic = _ignore

    def Neighborhood(self, *fields: Any) -> tuple[Any, ...]:
        """Take targets, sources, own weight, weights, bytes per message and a checksum."""
        return fields

    def untaken_traffic(self, timed: int) -> tuple[float, int, float, int]:
        """Return the sums of what `take_traffic` would, without taking it.

        They are the seconds waited, the bytes sent, the seconds of the operations that have a bit
        in `timed`, and the calls.
        """
        del timed
        return 0.0, 0, 0.0, 0

    def usage(self) -> tuple[int, int, float]:
        """Return the bytes sent and received and the seconds waited, in native code."""
        return 0, 0, 0.0

    def memory(self) -> int:
        """Return the bytes allocated."""
        return self._scratch.size

    def missing(self, peer: int) -> str:
        """Say what is known about the cause of a long wait for `peer`, which may be -1."""
        peer = 1 - self._rank if self._size == 2 else peer
        awaited = f"this rank waits for rank {peer}; " if peer >= 0 else ""
        return f"{awaited}without the native module the missing rank is unknown"

    def has_open_messages(self) -> bool:
        """Return whether MPI may still use the buffer of a message."""
        return not all(messages.has_ended() for messages in self._open.copy())

    def __del__(self) -> None:
        abandoned.extend(one.request for each in self._open for one in each.left)

    # ---- entries of messages ----------------------------------------------------------------

    def isend(self, buffer: Vector, dest: int, tag: int) -> _Messages:
        """Start to send a message."""
        return self._post_whole(Tag.FIRST_USER + tag, [(dest, buffer)], ())

    def irecv(self, buffer: Vector, source: int | None, tag: int) -> _Messages:
        """Start to receive a message."""
        return self._post_whole(Tag.FIRST_USER + tag, (), [(source, buffer)])

    def recv(self, buffer: Vector, source: int | None, tag: int) -> int | None:
        """Receive a message, and return its source."""
        messages = self.irecv(buffer, source, tag)
        try:
            messages.wait()
        except BaseException as error:
            if messages.left and not messages.left[0].cancel():  # the message would be lost
                self._transport.give_up(error)
            raise
        return messages.source

    def post(self, tag: int, sends: Addressed, receives: Addressed) -> _Messages:
        """Start several messages, each in pieces."""

        def cut(rank: int, whole: Vector) -> Addressed:
            step = max(1, self._transport.options.piece_bytes // whole.itemsize)
            return [(rank, whole[at : at + step]) for at in range(0, whole.size + 1, step)]

        pieces = ([piece for one in way for piece in cut(*one)] for way in (sends, receives))
        return self._post_whole(tag, *pieces)

    def _post_whole(self, tag: int, sends: Addressed, receives: Addressed) -> _Messages:
        for _ in range(min(2, len(self._open))):  # so that the finished ones cannot pile up
            if not (oldest := self._open.popleft()).has_ended():
                self._open.append(oldest)
        self._open.append(messages := _Messages(self._transport, tag, sends, receives))
        return messages

    # ---- entries of collectives -------------------------------------------------------------

    def barrier(self) -> None:
        """Wait for all ranks."""
        if self._size > 1:
            self._transport.complete([self._transport.mpi.Ibarrier()], "barrier")

    def allreduce(self, buffer: Vector, op: str, algorithm: str, out: Vector) -> None:
        """Reduce by the ring, whatever the algorithm."""
        out[:] = buffer
        self._ring(out, op, gather=True)

    def reduce_scatter(self, buffer: Vector, out: Vector, op: str) -> None:
        """Reduce by the ring, and keep this rank's part."""
        whole = self._room(buffer.size, buffer.dtype)
        whole[:] = buffer
        self._ring(whole, op, gather=False)
        out[:] = self._parts(whole)[self._rank]

    def broadcast(self, buffer: Vector, root: int) -> None:
        """Broadcast in pieces that MPI can count."""
        transport, step = self._transport, self._transport.options.max_count
        for at in range(0, buffer.size if self._size > 1 else 0, step):
            transport.complete([transport.mpi.Ibcast(buffer[at : at + step], root)], "broadcast")

    def allgather(self, buffer: Vector, out: Vector, counts: Sequence[int] | None) -> None:
        """Gather on all ranks, by MPI if it can count the entries."""
        transport, parts = self._transport, self._parts(out, counts)
        if not transport.has_mpi or out.size > transport.options.max_count:
            self._swap([buffer] * self._size, parts)
            return
        from mpi4py import MPI

        parts[self._rank][:] = buffer
        request = transport.mpi.Iallgatherv(MPI.IN_PLACE, [out, [part.size for part in parts]])
        transport.complete([request], "allgather")

    def gather(self, buffer: Vector, out: Vector | None, root: int) -> None:
        """Gather on the root."""
        self._exchange([(root, buffer)], [] if out is None else [*enumerate(self._parts(out))])

    def scatter(self, buffer: Vector | None, out: Vector, root: int) -> None:
        """Send each rank its part of the root's buffer."""
        self._exchange([] if buffer is None else [*enumerate(self._parts(buffer))], [(root, out)])

    def alltoall(self, buffer: Vector, out: Vector, *counts: Sequence[int] | None) -> None:
        """Send each rank its part of every buffer."""
        self._swap(*map(self._parts, (buffer, out), counts))

    def allgather_bytes(self, payload: Vector, lengths: Any) -> list[Vector]:
        """Return the payloads of all ranks; their `lengths` may be unknown."""
        if lengths is None:
            lengths = self._transport.gather_rows(np.array([payload.size]))[:, 0]
        self.allgather(payload, arrived := np.empty(sum(lengths), np.uint8), lengths)
        return self._parts(arrived, lengths)

    def alltoall_bytes(self, payloads: Sequence[Vector]) -> list[Vector]:
        """Exchange the lengths, and then the payloads."""
        sizes, lengths = np.array([[[payload.size] for payload in payloads]] * 2)
        self._swap(list(sizes.view(np.uint8)), list(lengths.view(np.uint8)))
        self._swap(payloads, arrived := [np.empty(length, np.uint8) for length in lengths])
        return arrived

    def neighbor_exchange_bytes(
        self, payload: Vector, neighbors: Any, message_type: Callable[..., Any]
    ) -> list[Any]:
        """Return a message from each source."""
        _, sources, _, weights, _, _ = neighbors
        post = partial(self._with_neighbors, Tag.NEIGHBOR_BYTES, neighbors)
        post(np.array([payload.size]), lengths := np.empty((len(sources), 1), int)).wait()
        post(payload, arrived := [np.empty(length, np.uint8) for length in lengths]).wait()
        return list(map(message_type, sources, weights, arrived))

    def neighbor_exchange(self, buffer: Vector, out: Vector, neighbors: Any) -> None:
        """Mix with the neighbors, segment by segment."""
        _, sources, own_weight, weights, nbytes, _ = neighbors
        length = min(segment_length(buffer.itemsize, nbytes, 2**30), max(1, buffer.size))
        slots = self._room(2 * len(sources) * length, buffer.dtype).reshape(2, len(sources), length)

        def post(at: int) -> tuple[Vector, _Messages]:
            rows, own = slots[at // length % 2, :, : buffer.size - at], buffer[at : at + length]
            return rows, self._with_neighbors(Tag.NEIGHBORS, neighbors, own, rows)

        posted = map(post, starts := range(0, buffer.size, length))
        following: Any = next(posted, None)
        for at in starts:
            (rows, messages), following = following, next(posted, None)
            messages.wait()
            # The caller may have turned NumPy's warnings into errors, but no rank may stop here.
            with np.errstate(all="ignore"):
                own = buffer[at : at + length]
                mixed = np.multiply(own, own.dtype.type(own_weight), out=out[at : at + length])
                for row, weight in zip(rows, weights, strict=True):
                    mixed += np.multiply(row, own.dtype.type(weight), out=row)

    def _with_neighbors(self, tag: int, neighbors: Any, own: Vector, rows: Any) -> _Messages:
        targets, sources, *_ = neighbors
        return self.post(tag, [(rank, own) for rank in targets], [*zip(sources, rows, strict=True)])

    def _ring(self, flat: Vector, op: str, *, gather: bool) -> None:
        transport, options = self._transport, self._transport.options
        if self._size > 1:
            limits = min(options.segment_bytes, options.duplex_bytes), options.max_count
            wait = partial(transport.wait, "allreduce")
            run_reference(transport.mpi, flat, op, *limits, wait, gather=gather)

    def _swap(self, outgoing: Sequence[Vector], incoming: Sequence[Vector]) -> None:
        # Each starts after itself, so that the ranks do not all send to the same one first.
        order = [*range(self._rank, self._size), *range(self._rank)]
        self._exchange([(r, outgoing[r]) for r in order], [(r, incoming[r]) for r in order[::-1]])

    def _exchange(self, sends: Addressed, receives: Addressed) -> None:
        given, taken = dict(sends), dict(receives)
        if self._rank in given:
            taken.pop(self._rank)[:] = given.pop(self._rank)
        self.post(Tag.MOVE, [*given.items()], [*taken.items()]).wait()

    def _parts(self, whole: Vector, counts: Sequence[int] | None = None) -> list[Vector]:
        return np.split(whole, self._size if counts is None else np.cumsum(counts)[:-1])

    def _room(self, n: int, dtype: np.dtype[Any]) -> Vector:
        self._scratch = grown(self._scratch, n * dtype.itemsize)
        return self._scratch[: n * dtype.itemsize].view(dtype)


class _Transfer:
    """One MPI message in flight."""

    def __init__(
        self, transport: Transport, tag: int, peer: int | None, buffer: Vector, *, sends: bool
    ) -> None:
        from mpi4py import MPI

        post = transport.mpi.Isend if sends else transport.mpi.Irecv
        with _bytes_of(buffer.nbytes, transport.options.max_count) as kind:
            rank = MPI.ANY_SOURCE if peer is None else peer
            self.request = in_gpu_context(post, [buffer, kind], rank, tag)
        self.buffer, self.sends, self.status = buffer, sends, MPI.Status()
        act = "did not receive a message from" if sends else "did not send to"
        self.fault = "no rank has sent to" if peer is None else f"rank {peer} {act}"
        self.fault += f" rank {transport.rank}"

    def Test(self) -> bool:
        from mpi4py import MPI

        if self.request and in_gpu_context(self.request.Test, self.status) and not self.sends:
            n, size = self.status.Get_elements(MPI.BYTE) // self.buffer.itemsize, self.buffer.size
            if n != size:
                in_bytes = self.buffer.itemsize == 1
                found = f"{n} bytes" if in_bytes else f"too few: {n} elements arrived"
                raise RuntimeError(
                    f"rank {self.status.source} sent {found} where {size} were expected; both "
                    "ranks must pass buffers of one size"
                )
        return not self.request

    def cancel(self) -> bool:
        """Return whether a receive has ended without a message."""
        if self.request:
            self.request.Cancel()
        return self.request.Test(self.status) and self.status.Is_cancelled()


class _Messages:
    """The native request of messages, in Python."""

    def __init__(
        self, transport: Transport, tag: int, sends: Addressed, receives: Addressed
    ) -> None:
        self.left = deque(_Transfer(transport, tag, *one, sends=True) for one in sends)
        self.left += (_Transfer(transport, tag, *one, sends=False) for one in receives)
        self._transport, self._testing = transport, threading.Lock()
        self._error: RuntimeError | None = None
        self.source: int | None = None
        self.fault, self.nbytes = "", 0

    def has_ended(self) -> bool:
        with self._testing:  # two threads must not test one request
            while self.left:
                self.fault, self.nbytes = self.left[0].fault, self.left[0].buffer.nbytes
                try:
                    if not self.left[0].Test():
                        break
                except RuntimeError as error:
                    self._error = error
                self.source = self.left.popleft().status.source
        return not self.left

    def done(self) -> bool:
        ended = self.has_ended()
        if self._error is not None:
            raise self._error
        return ended

    def wait(self) -> None:
        while not self.done():  # the timeout is for each transfer
            has_moved = partial(self._has_moved, len(self.left))
            self._transport.wait_until(has_moved, fault=self.fault, nbytes=self.nbytes)

    _wait_in_background = wait

    def _has_moved(self, left: int) -> bool:
        return self.has_ended() or len(self.left) < left

    def _advance(self) -> bool:
        while not self.has_ended() and drive_mpi():
            pass
        return not self.left


@contextmanager
def _bytes_of(nbytes: int, max_count: int) -> Iterator[MPI.Datatype]:
    """Create a datatype for a buffer of `nbytes`, so that its count fits MPI's int."""
    from mpi4py import MPI

    if nbytes <= max_count:
        yield MPI.BYTE
        return
    starts = range(0, nbytes, max_count)
    lengths = [min(max_count, nbytes - start) for start in starts]
    kind = MPI.BYTE.Create_hindexed(lengths, list(starts)).Commit()
    try:
        yield kind
    finally:
        kind.Free()  # MPI keeps it until the messages that use it are finished
