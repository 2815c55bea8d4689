"""Device memory by NCCL's sends and receives.

Unless its all-reduce is asked for, NCCL only moves bytes here, so sums keep our order. It neither
compares sizes nor has a timeout. So the hosts exchange the sizes of each batch by MPI, or in a step
one checksum of the whole call. They poll an event behind the groups, and abort NCCL's communicators
if either fails.
"""

import atexit
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.gpu import nccl_communicators, routes
from paropt_hpc.comm.network.emulated_link import sleep_until
from paropt_hpc.comm.transfers.point_to_point import Message, post
from paropt_hpc.errors import ParoptError
from paropt_hpc.kernels import device
from paropt_hpc.kernels.device import DeviceArray
from paropt_hpc.kernels.gpu import module as kernels
from paropt_hpc.kernels.gpu.nccl import library

VARIABLE = "PAROPT_NCCL"

_LINGER_SECONDS = 0.5  # a send ends on the GPU before NCCL's thread has passed it to the network
_ABORT_SECONDS, _EXIT_SECONDS = 1.0, 10.0  # for which an abort is awaited: at first, and at exit
_REASON_SECONDS = _ABORT_SECONDS + 2
# A wait includes the caller's kernels, after which the GPU idles until the host wakes up. One that
# lasts longer than this is probably for a late rank.
_ALERT_SECONDS = 2.0
_MAX_STAGING = 32 << 20  # except in a step on an aligned vector, whose plan leaves room for it
_OPS = {"sum": 0, "mean": 0, "max": 2, "min": 3, "average": 4}  # of nccl.h
_ONE_TERM = 0, 1, 0, 0, 1  # with which the kernel `sum_rows` only divides

_open: list["Nccl"] = []
_aborts: list[threading.Thread] = []


class Nccl(routes.Route):
    """NCCL on a stream of its own on GPU `number`; creation is collective.

    The communicator of the node shares that stream with the one of all ranks. So the groups of both
    run in the order of the calls, as NCCL requires; see `_follow_others`.
    """

    _gpu: Any = None  # the context of the open step
    _operation, _counts, _is_aligned, _timeout = "", False, False, 0.0  # of that step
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
        self._stream = device.Stream(number).native
        self._on_stream = device.vector(DeviceArray(1, np.uint8, number), self._stream.handle)
        self._pending: dict[_Batch, Any] = {}  # with the event behind each
        self._ended = 0.0  # when the last batch did
        self._thread = 0  # which has launched the last batch
        self._staging: list[DeviceArray] = []  # the last is in use, and the others may still be
        _open.append(self)

    def allow_node_communicator(self) -> None:
        """Let the first batch `in_node` create one, if all ranks have the memory; collective."""
        self._may_join_node = nccl_communicators.may_join_node(self.transport, self._number)

    @contextmanager
    def in_node(self, *, may_connect: bool = True) -> Iterator[None]:
        """See `Route.in_node`."""
        if may_connect and self._may_join_node:
            self._may_join_node = False
            with self._without_deadline(), self._aborting():
                self._node = nccl_communicators.join_node(self.transport, self._number)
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
            if tag == Tag.SWAP or not pairs <= self._peers.connected:
                with self._without_deadline():
                    sends, receives = batch.matching()  # peers may block for these; the rest raises
                self._peers.connected |= pairs
            with nccl_communicators.connecting(self.transport):
                self._enqueue(sends, receives)
            self._pending[batch] = kernels.Event(self._number)
            self._pending[batch].record(self._stream.handle)
        return batch

    def _check_gpu(self, number: int) -> None:
        if number != self._number:
            raise ValueError(
                f"with {self._asker} the arrays of a communicator must stay on GPU {self._number}, "
                f"got one on GPU {number}; use another communicator for it"
            )

    def _enqueue(self, sends: routes.Addressed, receives: routes.Addressed) -> None:
        """Enqueue one group after the work on the arrays' streams."""
        arrays, places = [data for _, data in (*sends, *receives)], self._peers.places
        self._follow(arrays)
        spans = [(data.pointer, data.size) for data in arrays]
        copies, count = self._aligned_copies(spans), len(sends)
        for at, size in copies.keys() & spans[:count]:
            self._stream.copy(copies[at, size].pointer, at, size)
        moved = [
            (places[rank], copies.get(span, data))
            for (rank, data), span in zip((*sends, *receives), spans, strict=True)
        ]
        self._peers.comm.exchange(moved[:count], moved[count:], self._stream.handle)
        for at, size in copies.keys() & spans[count:]:
            self._stream.copy(at, copies[at, size].pointer, size)

    def _aligned_copies(self, spans: list[tuple[int, int]]) -> dict[tuple[int, int], DeviceArray]:
        """Return room for misaligned arrays, which NCCL would move byte by byte."""
        odd = {(at, size) for at, size in spans if at % routes.ALIGNMENT}
        *starts, size = accumulate((routes.aligned(size) for _, size in odd), initial=0)
        if not odd or (size > _MAX_STAGING and not (self.is_agreed and self._is_aligned)):
            return {}
        if not self._staging or self._staging[-1].size < size:  # all groups share it
            try:
                self._staging.append(DeviceArray(size + size // 8, np.uint8, self._number))
            except RuntimeError:  # the transfers are only slower without it
                return {}
        memory = self._staging[-1]
        return {one: memory[at : at + one[1]] for one, at in zip(odd, starts, strict=True)}

    def _follow(self, arrays: Sequence[Any]) -> None:
        """Let our stream wait for those of some arrays, and for this GPU's other communicators.

        NCCL may deadlock unless all GPUs run the groups of all communicators in one order; see
        "Using multiple NCCL communicators concurrently" in its user guide. Only the launches of
        one thread have an order that other ranks can share.
        """
        self._stream.follow(arrays)
        self._thread = threading.get_ident()
        for other in _open:
            is_near = (other._number, other._thread) == (self._number, self._thread)
            if other is not self and is_near and (other._pending or other._deadline):
                self._stream.follow([other._on_stream])

    @contextmanager
    def step(
        self, operation: str, near: Any, *, is_agreed: bool = True, counts: bool = True
    ) -> Iterator[None]:
        """See `Route.step`."""
        outer, was_agreed = self._gpu, self.is_agreed
        with device.step(near) as self._gpu:
            self._operation = operation
            self._counts = counts
            try:
                self._check_gpu(self._gpu.number)
                if is_agreed:
                    self.is_agreed = True
                    self._is_aligned = not near.pointer % routes.ALIGNMENT
                yield
                if outer is None and self._deadline is not None:
                    self._expect_wait()  # another communicator may have taken the last wait
                    self._gpu.wait()
            except BaseException as error:
                if self._deadline or (is_agreed and self.transport.may_be_out_of_step(error)):
                    self._end_deadline()
                    self._abort(error)
                raise
            finally:
                self._gpu, self.is_agreed = outer, was_agreed

    @device.transfer()
    def agree_in_node(self, call: str) -> None:
        """As `agree`, but the other nodes learn of a difference only when they next wait."""
        transport, own = self.transport, routes.described(call)
        rows = {rank: own.copy() for rank in transport.node_ranks}
        others = [(rank, row) for rank, row in rows.items() if rank != transport.rank]
        with self._aborting(), transport.announce("allreduce"):
            post(transport, Tag.NCCL_CALL, [(rank, own) for rank, _ in others], others).wait("swap")
            if any(row.tobytes() != own.tobytes() for _, row in others):
                raise routes.mismatch(rows)

    def begin(self, operation: str, sends: routes.Addressed, receives: routes.Addressed) -> None:
        """In an agreed `step`, enqueue a group and return."""
        if not self.is_agreed:
            super().begin(operation, sends, receives)
            return
        sends, receives = ([one for one in way if one[1].size] for way in (sends, receives))
        if arrays := [data for _, data in (*sends, *receives)]:
            self._check_new_peers(sends, receives)
            self._expect_wait()
            with device.transfer():
                self._enqueue(sends, receives)
                self._stream.precede(arrays)

    def begin_allreduce(self, vectors: Sequence[DeviceArray], op: str) -> None:
        """Enqueue NCCL's own all-reduce in place, in a `step`.

        NCCL's average multiplies each term by a rounded 1 / ranks, which biases it, and cannot
        run in an NVSwitch. So it serves only float16, whose sum may overflow.
        """
        ops = ["average" if op == "mean" and one.dtype == np.float16 else op for one in vectors]
        self._expect_wait()
        with device.transfer():
            self._follow(vectors)
            calls = [(one, _OPS[how]) for one, how in zip(vectors, ops, strict=True)]
            self._all.comm.allreduce(calls, self._stream.handle)
            self._stream.precede(vectors)
        for one, how in zip(vectors, ops, strict=True):
            if how == "mean":
                kernels.sum_rows(one, None, _ONE_TERM, self.transport.size)

    def _check_new_peers(self, sends: routes.Addressed, receives: routes.Addressed) -> None:
        """Compare the sizes with new peers, for which NCCL would block without a timeout."""
        own, known = self.transport.rank, self._peers.connected
        sends = [(rank, data) for rank, data in sends if (own, rank) not in known]
        receives = [(rank, data) for rank, data in receives if (rank, own) not in known]
        if sends or receives:
            with self._without_deadline():
                _Batch(self, Tag.SWAP, sends, receives).compare_sizes()
            known |= {(own, rank) for rank, _ in sends} | {(rank, own) for rank, _ in receives}

    def _expect_wait(self) -> None:
        """Give the step's next wait a timeout. Until then, even an allocation may block."""
        timeout = self.transport.options.timeout
        self._timeout = max(self._timeout, timeout) if self._deadline else timeout
        if self._deadline is None:
            self._deadline = nccl_communicators.connecting(self.transport)
            self._deadline.__enter__()
        self._gpu.waiter = partial(self._wait, self._operation, self._counts)

    @contextmanager
    def _without_deadline(self) -> Iterator[None]:
        """For a wait between the hosts, whose timeout names the missing rank."""
        is_behind_group = self._deadline is not None
        self._end_deadline()
        try:
            yield
        finally:
            if is_behind_group:
                self._expect_wait()

    def _end_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.__exit__(None, None, None)
            self._deadline = None

    def _wait(self, operation: str, counts: bool, gpu: Any) -> None:
        """Poll, with the longest timeout of the groups. Other ranks may need calls of MPI."""
        began, transport = time.perf_counter(), self.transport
        self._end_deadline()
        if (before := transport.options.timeout) < self._timeout:
            transport.set_timeout(self._timeout)
        try:
            self._await(gpu.has_ended, operation)
        finally:
            if before < self._timeout:
                transport.set_timeout(before)
        if counts:
            transport.count_wait(operation, began)

    def _await(self, is_done: Any, operation: str) -> None:
        with self._aborting():
            done = partial(self._has_reached, is_done)
            try:
                self.transport.wait_until(
                    done, f"{operation} by NCCL", alert_seconds=_ALERT_SECONDS
                )
            except kernels.NcclError:
                # A rank that gives up breaks its connections first, and then sends the reason.
                sleep_until(time.perf_counter() + _REASON_SECONDS, self.transport.look_for_failures)
                raise
        self._ended = time.monotonic()
        if not self._pending:
            del self._staging[:-1]

    def _has_reached(self, is_done: Any) -> bool:
        done: bool = is_done()
        for comm in self._comms:
            comm.check()
        return done

    def has_ended(self, batch: "_Batch") -> bool:
        """Return whether the GPU has finished a batch; raise NCCL's errors."""
        return batch not in self._pending or self._has_reached(self._pending[batch].has_happened)

    def complete(self, batch: "_Batch", operation: str) -> None:
        """Wait for a batch, with the timeout; in a `step`, let its stream wait instead."""
        if batch not in self._pending:
            return
        with self._aborting(), self._without_deadline():
            batch.compare_sizes()
        event = self._pending.pop(batch)
        if self._gpu is None or self._gpu is not device.open_step():
            self._await(event.has_happened, operation)
        else:
            self._expect_wait()
            self._stream.precede(batch.arrays, event)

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
            with nccl_communicators.connecting(self.transport):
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
                thread = threading.Thread(target=comm.abort, name="paropt-nccl-abort", daemon=True)
                thread.start()
                threads.append(thread)
        except RuntimeError:  # Python starts no thread while it exits
            with nccl_communicators.connecting(self.transport):
                library().abort_together(self._comms[len(threads) :])
        _aborts.extend(threads)
        end = time.monotonic() + _ABORT_SECONDS
        for thread in threads:
            thread.join(max(0.0, end - time.monotonic()))


class _Transfer(NamedTuple):
    """A send or a receive."""

    peer: int
    data: DeviceArray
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
        self.arrays = [data for _, data in (*sends, *receives)]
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

    @device.transfer()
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
