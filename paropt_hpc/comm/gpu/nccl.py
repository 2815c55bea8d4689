"""Device memory by NCCL's sends and receives, through CuPy.

Unless its all-reduce is asked for, NCCL only moves bytes here, so sums keep our order. It neither
compares sizes nor has a timeout. So the hosts exchange the sizes of each batch by MPI, or in a step
one checksum of the whole call. They poll an event behind the groups, and abort NCCL's communicators
if either fails.
"""

import atexit
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.gpu import nccl_communicators, routes
from paropt_hpc.comm.transfers.point_to_point import Message, post
from paropt_hpc.errors import ParoptError
from paropt_hpc.kernels import device
from paropt_hpc.kernels.device import DeviceArray

VARIABLE = "PAROPT_NCCL"

_LINGER_SECONDS = 0.5  # a send ends on the GPU before NCCL's thread has passed it to the network
_ABORT_SECONDS, _EXIT_SECONDS = 1.0, 10.0  # for which an abort is awaited: at first, and at exit
# A wait includes the caller's kernels, after which the GPU idles until the host wakes up. One that
# lasts longer than this is probably for a late rank.
_ALERT_SECONDS = 2.0
_MAX_GROUPS = 1024  # that are kept; those of Top-k have other lengths in every step
_MAX_STAGING = 32 << 20  # except in a step on an aligned vector, whose plan leaves room for it
# The values of nccl.h, of which CuPy lacks some.
_TYPES, _SUM, _AVERAGE = {"e": 6, "f": 7, "d": 8, "E": 9}, 0, 4
_ONE_TERM = 0, 1, 0, 0, 1  # with which the kernel `sum_rows` only divides

# CuPy's destructor waits for the other ranks, so the garbage collector must not get at these.
_open: list["Nccl"] = []
_aborts: list[threading.Thread] = []


class _Group(NamedTuple):
    """The calls for some transfers: NCCL's, and copies to and from aligned memory around them."""

    before: list[tuple[int, int, int]]  # target, source, bytes
    sends: list[tuple[int, int, int]]  # address, bytes, rank
    receives: list[tuple[int, int, int]]
    after: list[tuple[int, int, int]]


class Nccl(routes.Route):
    """NCCL on a stream of its own on GPU `number`; creation is collective.

    The communicator of the node shares that stream with the one of all ranks. So the groups of both
    run in the order of the calls, as NCCL requires; see `_follow_others`.
    """

    _operation, _counts, _is_aligned = "", False, False  # of the present step
    _deadline: AbstractContextManager[None] | None = None  # from a step's group to its next wait

    def __init__(
        self, transport: Transport, number: int, asker: str, remedy: str = "unset it"
    ) -> None:
        super().__init__(transport)
        self._number, self._asker = number, asker
        self._all = nccl_communicators.join_all(transport, number, asker, remedy)
        self._node: nccl_communicators.Peers | None = None
        self._peers = self._all  # of the present batches
        self._may_join_node = False
        self._stream = device.Stream(number)
        self._pending: dict[_Batch, Any] = {}  # with the event behind each
        self._afterwards: list[Callable[[], None]] = []  # of the present step
        self._ended = 0.0  # when the last batch did
        self._thread = 0  # which has launched the last batch
        self._staging: list[DeviceArray] = []  # the last is in use, and the others may still be
        self._groups: dict[tuple[Any, ...], _Group] = {}  # of steps, by their transfers
        self._nccl, self._cuda, self._cupy = device.nccl(), device.required(), device.cupy().cuda
        with device.on(number):
            self._event = self._cupy.Event(disable_timing=True)
        _open.append(self)

    def allow_node_communicator(self) -> None:
        """Let the first batch `in_node` create one, if all ranks have the memory; collective."""
        self._may_join_node = nccl_communicators.may_join_node(self.transport, self._number)

    @contextmanager
    def in_node(self, *, may_connect: bool = True) -> Iterator[None]:
        """See `Route.in_node`."""
        if may_connect and self._may_join_node:
            self._may_join_node = False
            is_behind_group = self._deadline is not None
            self._end_deadline()  # the wait for the node has a timeout that names the missing rank
            with self._aborting():
                self._node = nccl_communicators.join_node(self.transport, self._number)
            if is_behind_group:
                self._begin_deadline()
        self._peers = self._node or self._all
        try:
            yield
        finally:
            self._peers = self._all

    @property
    def _comms(self) -> list[Any]:
        return [peers.comm for peers in (self._node, self._all) if peers]

    def _post(self, tag: int, sends: routes.Addressed, receives: routes.Addressed) -> Message:
        self._check_gpu((sends or receives)[0][1].number)
        batch, own = _Batch(self, tag, sends, receives), self.transport.rank
        pairs = {(own, rank) for rank, _ in sends} | {(rank, own) for rank, _ in receives}
        with self._aborting():
            # NCCL would block until new peers arrive, and a swap is awaited at once anyway.
            if self.is_planned or tag == Tag.SWAP or not pairs <= self._peers.connected:
                self._end_deadline()
                sends, receives = batch.matching()  # peers may block for these; the rest raises
                self._peers.connected |= pairs
            self._pending[batch] = self._launch(sends, receives)
            if self.is_planned:  # the arrays' streams wait for it, instead of the host
                batch.compare_sizes()
                del self._pending[batch]
                for view in routes.one_per_stream(data for _, data in (*sends, *receives)):
                    self._cuda.order(view.stream, self._stream.handle)
                self._begin_deadline()
        self._thread = threading.get_ident()
        return batch

    def _check_gpu(self, number: int) -> None:
        if number != self._number:
            raise ValueError(
                f"with {self._asker} the arrays of a communicator must stay on GPU {self._number}, "
                f"got one on GPU {number}; use another communicator for it"
            )

    def _launch(self, sends: routes.Addressed, receives: routes.Addressed) -> Any:
        """Enqueue one group after the work on the arrays' streams; return an event behind it."""
        stream = self._stream.handle
        for view in routes.one_per_stream(data for _, data in (*sends, *receives)):
            device.order(view, stream, view.stream)
        spans = ([(rank, routes.span_of(data)) for rank, data in way] for way in (sends, receives))
        with nccl_communicators.connecting(self.transport):
            self._enqueue(self._group(*spans))
        event = self._cupy.Event(disable_timing=True)
        self._cupy.runtime.eventRecord(event.ptr, stream)
        return event

    def _enqueue(self, group: _Group) -> None:
        nccl, stream, byte = self._nccl, self._stream.handle, self._nccl.NCCL_UINT8
        self._follow_others(stream)
        for copy in group.before:
            self._cuda.copy(*copy, stream)
        comm, places = self._peers.comm, self._peers.places
        nccl.groupStart()
        try:
            for call, way in (comm.send, group.sends), (comm.recv, group.receives):
                for address, size, rank in way:
                    call(address, size, byte, places[rank], stream)
        finally:
            nccl.groupEnd()
        for copy in group.after:
            self._cuda.copy(*copy, stream)

    def _group(self, sends: routes.Spans, receives: routes.Spans) -> _Group:
        """Give misaligned spans, which NCCL would move byte by byte, aligned copies."""
        odd = list(
            dict.fromkeys(span for _, span in (*sends, *receives) if span.start % routes.ALIGNMENT)
        )
        *starts, size = accumulate((routes.aligned(len(span)) for span in odd), initial=0)
        moved = {}
        fits = (self.is_planned and self._is_aligned) or size <= _MAX_STAGING
        if odd and fits and (memory := self._staging_of(size)):
            moved = {span: memory + at for span, at in zip(odd, starts, strict=True)}
        sent = {span for _, span in sends if span in moved}
        return _Group(
            [(moved[span], span.start, len(span)) for span in sent],
            [(moved.get(span, span.start), len(span), rank) for rank, span in sends],
            [(moved.get(span, span.start), len(span), rank) for rank, span in receives],
            [(span.start, moved[span], len(span)) for _, span in receives if span in moved],
        )

    def _staging_of(self, size: int) -> int:
        """Return the address of memory that all groups share, as they do the stream; or 0."""
        if not self._staging or self._staging[-1].size < size:
            try:
                self._staging.append(DeviceArray(size + size // 8, np.uint8, self._number))
            except (MemoryError, RuntimeError):  # the transfers are only slower without it
                return 0
            self._groups.clear()
        return self._staging[-1].pointer

    def _follow_others(self, stream: int) -> None:
        """Let a stream wait for the open batches of this GPU's other communicators.

        NCCL may deadlock unless all GPUs run the groups of all communicators in one order; see
        "Using multiple NCCL communicators concurrently" in its user guide. Only the launches of
        one thread have an order that other ranks can share.
        """
        for other in _open:
            is_open = other is not self and other._pending and other._number == self._number
            if is_open and other._thread == threading.get_ident():
                self._cuda.order(stream, other._stream.handle)

    @contextmanager
    def step(self, operation: str, near: DeviceArray, *, counts: bool = True) -> Iterator[None]:
        """See `Route.step`."""
        self._operation, self._counts, self.is_planned = operation, counts, True
        self._is_aligned = near.pointer % routes.ALIGNMENT == 0
        try:
            self._check_gpu(near.number)
            with device.on(self._number):
                self._cuda.refuse_capture(near.stream)
                yield
                if self._deadline is not None:
                    self.wait(near)
                for call in self._afterwards:
                    call()
        except BaseException as error:
            if self._deadline is not None or self.transport.may_be_out_of_step(error):
                self._abort(error)
            raise
        finally:
            self.is_planned, self._afterwards = False, []
            self._end_deadline()

    def finish(self, near: DeviceArray, then: Callable[[], None] = lambda: None) -> None:
        """See `Route.finish`."""
        if self.is_planned:
            self._afterwards.append(then)
        else:
            super().finish(near, then)

    def agree_in_node(self, call: str) -> None:
        """As `agree`, but the other nodes learn of a difference only when they next wait."""
        transport, own = self.transport, routes.described(call)
        rows = {rank: own.copy() for rank in transport.node_ranks}
        others = [(rank, row) for rank, row in rows.items() if rank != transport.rank]
        with self._aborting(), transport.announce("allreduce"):
            post(transport, Tag.NCCL_CALL, [(rank, own) for rank, _ in others], others).wait("swap")
            if any(row.tobytes() != own.tobytes() for _, row in others):
                raise routes.mismatch(rows)

    def begin(
        self, operation: str, sends: routes.Spans, receives: routes.Spans, near: DeviceArray
    ) -> None:
        """In a `step`, enqueue a group and return."""
        if not self.is_planned:
            super().begin(operation, sends, receives, near)
            return
        if (group := self._groups.get(key := (*sends, self._peers, *receives))) is None:
            sends, receives = ([one for one in way if one[1]] for way in (sends, receives))
            self._check_new_peers(sends, receives)
            if len(self._groups) >= _MAX_GROUPS:
                self._groups.clear()
            group = self._groups[key] = self._group(sends, receives)
        if group.sends or group.receives:
            self._enter(near)
            self._enqueue(group)
            self._cuda.order(near.stream, self._stream.handle)

    def begin_allreduce(self, vectors: Sequence[DeviceArray], op: str) -> None:
        """Enqueue NCCL's own sum or mean of floats in place, in a `step`.

        NCCL's average multiplies each term by a rounded 1 / ranks, which biases it, and cannot
        run in an NVSwitch. So it serves only float16, whose sum may overflow.
        """
        self._enter(near := vectors[0])
        self._follow_others(stream := self._stream.handle)
        self._nccl.groupStart()
        try:
            for one in vectors:
                kind = _TYPES[one.dtype.char]
                how = _AVERAGE if op == "mean" and one.dtype == np.float16 else _SUM
                self._all.comm.allReduce(one.pointer, one.pointer, one.size, kind, how, stream)
        finally:
            self._nccl.groupEnd()
        for one in vectors:
            if op == "mean" and one.dtype != np.float16:
                entries = one.dtype.char, one.pointer, one.size
                self._cuda.sum_rows(*entries, 0, _ONE_TERM, self.transport.size, stream)
        self._cuda.order(near.stream, stream)

    def _check_new_peers(self, sends: routes.Spans, receives: routes.Spans) -> None:
        """Compare the sizes with new peers, for which NCCL would block without a timeout."""
        own, known = self.transport.rank, self._peers.connected
        sends = [(rank, span) for rank, span in sends if (own, rank) not in known]
        receives = [(rank, span) for rank, span in receives if (rank, own) not in known]
        if sends or receives:
            self._end_deadline()
            _Batch(self, Tag.SWAP, sends, receives).compare_sizes()
            known |= {(own, rank) for rank, _ in sends} | {(rank, own) for rank, _ in receives}

    def _enter(self, near: DeviceArray) -> None:
        self._begin_deadline()
        self._cuda.order(self._stream.handle, near.stream)

    def _begin_deadline(self) -> None:
        """Behind a group, even an allocation may block if another rank has failed."""
        if self._deadline is None:
            self._deadline = nccl_communicators.connecting(self.transport)
            self._deadline.__enter__()

    def _end_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.__exit__(None, None, None)
            self._deadline = None

    def wait(self, near: DeviceArray) -> None:
        """Poll, with the timeout. Other ranks may need this one to call MPI meanwhile."""
        began, transport = time.perf_counter(), self.transport
        self._end_deadline()
        with self._aborting():
            self._cupy.runtime.eventRecord(self._event.ptr, near.stream)
            self._await(self._event, self._operation)
        self._note_end()
        if self._counts:
            transport.count_wait(self._operation, began)

    def _await(self, event: Any, operation: str) -> None:
        done = partial(self._has_reached, event)
        self.transport.wait_until(done, f"{operation} by NCCL", alert_seconds=_ALERT_SECONDS)

    def _has_reached(self, event: Any) -> bool:
        done = bool(event.done)
        for comm in self._comms:
            comm.check_async_error()
        return done

    def _note_end(self) -> None:
        self._ended = time.monotonic()
        if not self._pending:
            del self._staging[:-1]

    def allreduce(self, view: device.View, kind: int, op: int) -> None:
        """Run NCCL's own all-reduce in place, and wait without a timeout."""
        with device.selected(view):
            self._follow_others(view.stream)
            self._all.comm.allReduce(view.pointer, view.pointer, view.size, kind, op, view.stream)
        device.synchronize(view)
        self._ended = time.monotonic()

    def has_ended(self, batch: "_Batch") -> bool:
        """Return whether the GPU has finished a batch; raise NCCL's errors."""
        if batch not in self._pending:
            return True
        with device.on(self._number):
            return self._has_reached(self._pending[batch])

    def complete(self, batch: "_Batch", operation: str) -> None:
        """Wait for a batch, with the timeout."""
        if batch in self._pending:
            with self._aborting(), device.on(self._number):
                batch.compare_sizes()
                self._await(self._pending[batch], operation)
                del self._pending[batch]
            self._note_end()

    @contextmanager
    def _aborting(self) -> Iterator[None]:
        """Abort after an error. A peer may have died long before, so the collector pauses now."""
        with nccl_communicators.without_garbage_collection():
            try:
                yield
            except BaseException as error:
                self._abort(error)
                raise

    @nccl_communicators.without_garbage_collection()
    def _abort(self, error: BaseException) -> None:
        """End NCCL's kernels after an error: they would spin for ever."""
        self.transport.give_up(error)
        self.close()

    @nccl_communicators.without_garbage_collection()
    def close(self, *, collective: bool = False) -> None:
        """Free NCCL's communicators. Only an abort does not wait for the other ranks."""
        if self not in _open:
            return
        _open.remove(self)
        is_sound = not (self.transport.failed or self._pending)
        if is_sound and collective:
            with device.on(self._number), nccl_communicators.connecting(self.transport):
                for comm in self._comms:
                    comm.destroy()
            return
        if is_sound and self.transport.shape.nodes > 1:
            time.sleep(max(0.0, self._ended + _LINGER_SECONDS - time.monotonic()))
        # An abort ends its kernels at once. It then frees pinned memory, which waits for those of
        # other communicators, perhaps for ever. So neither abort may wait for the other.
        threads = []
        try:
            for comm in self._comms:
                free = partial(self._free, comm)
                thread = threading.Thread(target=free, name="paropt-nccl-abort", daemon=True)
                thread.start()
                threads.append(thread)
        except RuntimeError:  # Python starts no thread while it exits
            with nccl_communicators.connecting(self.transport):
                self._free_together(self._comms[len(threads) :])
        _aborts.extend(threads)
        end = time.monotonic() + _ABORT_SECONDS
        for thread in threads:
            thread.join(max(0.0, end - time.monotonic()))

    def _free(self, comm: Any) -> None:
        with device.on(self._number):
            comm.abort()

    def _free_together(self, comms: list[Any]) -> None:
        """In a group, NCCL ends the kernels of all before it frees any (``ncclCommAbort``)."""
        if len(comms) == 1:
            self._free(*comms)
            return
        self._nccl.groupStart()
        try:
            for comm in comms:
                self._free(comm)
        finally:
            self._nccl.groupEnd()


class _Transfer(NamedTuple):
    """A send or a receive."""

    peer: int
    data: Any  # an array of bytes, or their addresses
    sizes: NDArray[np.int64]  # in bytes: this rank's, then the peer's


def _post_sizes(
    transport: Transport, tag: int, announced: list[_Transfer], awaited: list[_Transfer]
) -> Message:
    """Send this rank's sizes of some transfers, and receive the peers' sizes of others."""
    outgoing = [(one.peer, one.sizes[:1].view(np.uint8)) for one in announced]
    incoming = [(one.peer, one.sizes[1:].view(np.uint8)) for one in awaited]
    return post(transport, tag, outgoing, incoming)


class _Batch(Message):
    """The messages with the sizes of a group of transfers, whose arrays it keeps alive."""

    must_be_completed = True  # or NCCL would be aborted at the end

    def __init__(
        self, route: Nccl, tag: int, sends: routes.Addressed, receives: routes.Addressed
    ) -> None:
        self._route, transport = route, route.transport
        self._sends, self._receives = (
            [_Transfer(rank, data, np.array([len(data), -1], np.int64)) for rank, data in way]
            for way in (sends, receives)
        )
        offers = _post_sizes(transport, tag, self._sends, self._receives)
        answers = _post_sizes(transport, Tag.NCCL_READY, self._receives, self._sends)
        super().__init__(transport, *offers.parts, *answers.parts)

    def matching(self) -> list[routes.Addressed]:
        """Wait for the peers; return the sends and the receives whose sizes they share."""
        super().complete("")
        return [
            [(rank, data) for rank, data, (own, other) in way if own == other]
            for way in (self._sends, self._receives)
        ]

    def compare_sizes(self) -> None:
        """Wait for the peers; raise if one has another size."""
        super().complete("")
        for rank, _, (own, other) in (*self._sends, *self._receives):
            if own != other:
                raise RuntimeError(
                    f"rank {rank} passed {other} bytes where {own} were expected; both ranks "
                    "must pass buffers of one size"
                )

    def Test(self) -> bool:
        return super().Test() and self._route.has_ended(self)

    def complete(self, operation: str, *, background: bool = False) -> None:
        self._route.complete(self, operation)


@atexit.register
@nccl_communicators.without_garbage_collection()
def _close_all() -> None:
    """Complete what neighbors may still need, unless an exception ends the program."""
    for route in _open.copy():
        if hasattr(sys, "last_value"):
            route.transport.fail()
        with suppress(ParoptError, RuntimeError):
            for batch in () if route.transport.failed else list(route._pending):
                batch.complete("neighbor_exchange")
        route.close()
    for thread in _aborts:
        thread.join(_EXIT_SECONDS)
