"""The base of all collectives of a communicator: its private duplicate, timeout and counters.

A collective calls :meth:`Transport.begin`, checks its arguments, announces itself by
:meth:`Transport.check_same_call`, calls a native entry or waits for MPI requests by
:meth:`Transport.complete`, and ends with :meth:`Transport.finish`. For usual arguments the entries
of `Transport.fast` do all of that themselves.
"""

from __future__ import annotations

import math
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.core import agreement
from paropt_hpc.comm.core._entries import NO_ENTRIES, entries_of
from paropt_hpc.comm.core.buffers import grown
from paropt_hpc.comm.core.failures import Failures
from paropt_hpc.comm.core.lanes import (
    OPERATIONS,
    Lane,
    LaneOptions,
    abandon,
    abandoned,
    warn_of_private_memory,
)
from paropt_hpc.comm.core.long_waits import LongWaits
from paropt_hpc.comm.core.polling import Testable, poll
from paropt_hpc.comm.network.cost_model import Shape
from paropt_hpc.comm.network.emulated_link import sleep_until
from paropt_hpc.comm.network.layout import lay_out
from paropt_hpc.comm.network.traffic import Traffic
from paropt_hpc.errors import CollectiveMismatch, CollectiveTimeout, RankFailed, on_every_rank

if TYPE_CHECKING:
    from mpi4py import MPI

__all__ = ["GIVEN_UP", "Transport"]

GIVEN_UP = (CollectiveTimeout, RankFailed, KeyboardInterrupt, SystemExit)
"""Exceptions that end a wait for other ranks early; signals raise the last two."""

_TAG = 7304  # of the messages of `swap_messages`
_CALL_BYTES = 96  # length of the text that ranks compare in checking mode

_Kept = TypeVar("_Kept")


class _Before(threading.local):
    """The bytes that this thread had sent and received natively when its collective began."""

    moved = 0, 0


_before = _Before()


class _Watched(NamedTuple):
    """A request that fills in a status when it is tested."""

    request: MPI.Request
    status: MPI.Status | None

    def Test(self) -> bool:
        return self.request.Test(self.status)


class Transport:
    """The part of a communicator that its collectives use.

    Parameters
    ----------
    options : LaneOptions
    mpi_comm : mpi4py.MPI.Intracomm, optional
        Duplicated, which is collective. None: one rank, without MPI.
    module : module, optional
        ``paropt_hpc._mpi``; None without the native module.
    check : bool
        Checking mode: compare the calls of all ranks before each collective.

    Attributes
    ----------
    rank, size, node_rank, node_size, node_ranks, shape
        See :class:`paropt_hpc.comm.Communicator`.
    options : LaneOptions
    module : module or None
    lane : Lane or None
        The lane of the caller's thread; None without the native module.
    nodes : tuple of tuple of int
        The ranks of every node.
    entries, fast : Entries
        The native entries of that lane. The fast ones announce and count their calls.
    checks : bool
        Whether checking mode is on.
    failed : bool
        Whether a collective has failed: its buffers are not freed, and no other may begin.
    waited : float
        Seconds spent waiting in collectives of the MPI library.
    """

    def __init__(
        self,
        options: LaneOptions,
        mpi_comm: MPI.Intracomm | None = None,
        module: ModuleType | None = None,
        *,
        check: bool = False,
    ) -> None:
        self.options = options
        self.module = module
        self.lane: Lane | None = None
        self.rank, self.size, self.node_rank, self.node_size = 0, 1, 0, 1
        self.node_ranks: tuple[int, ...] = (0,)
        self.nodes: tuple[tuple[int, ...], ...] = ((0,),)
        self.entries = self.fast = NO_ENTRIES
        self.shape = Shape(1, 1, 1, 1, shares_memory=False)
        self.failed = False
        self.waited = 0.0
        self._freed = False
        self._comm: MPI.Intracomm | None = None
        self._traffic = Traffic()
        self._waited_before = 0.0
        self._calls = 0
        self._rounds = 0  # number of consecutive transfers in the current collective
        self._received = np.empty(0, dtype=np.uint8)
        self._kept: dict[type[Any], Any] = {}
        self._failures: Failures | None = None
        self.watch: Callable[[], None] | None = None  # raises to end a wait that cannot succeed
        self._long_waits: LongWaits | None = None
        self._name = ""  # of this rank, in the report of a long wait
        if mpi_comm is not None:
            self._connect(mpi_comm)
        self.checks = check and self.size > 1

    def _connect(self, mpi_comm: MPI.Intracomm) -> None:
        from mpi4py import MPI

        comm = self._comm = mpi_comm.Dup()
        comm.Set_errhandler(MPI.ERRORS_RETURN)  # mpi4py raises them as exceptions
        self.rank, self.size = comm.Get_rank(), comm.Get_size()
        self._failures = Failures(comm)
        if self.module is None:
            layout = lay_out(comm, self.options.node_size, self.options.leaders)
            layout.free()
        else:
            weak = weakref.proxy(self)  # Python cannot collect a cycle through the native lane
            self.lane = Lane(self.module, comm, self.options, partial(Transport.look, weak))
            layout, on_error = self.lane.layout, partial(Transport._note_error, weak)
            self.entries = entries_of(self.module, self.lane.native, on_error, counted=False)
            self.fast = entries_of(self.module, self.lane.native, on_error, counted=True)
        self.node_rank, self.node_size = layout.rank, layout.size
        self.node_ranks, self.nodes = layout.members, layout.nodes
        if self.options.link is not None:  # ranks still share the cores and GPUs of the machine
            machine = lay_out(comm)
            self.node_rank, self.node_size = machine.rank, machine.size
            machine.free()
        shares = self.group is not None
        self.shape = Shape(self.size, len(self.nodes), layout.largest, layout.leaders, shares)

    @property
    def mpi(self) -> MPI.Intracomm:
        """The private duplicate; only if `has_mpi`."""
        assert self._comm is not None
        return self._comm

    @property
    def freed(self) -> bool:
        """Whether `free` has been called."""
        return self._freed

    @property
    def has_mpi(self) -> bool:
        """Whether this communicator uses MPI."""
        return self._comm is not None

    def set_timeout(self, seconds: float) -> None:
        """Set the timeout of later waits of the caller's thread; 0 for no limit."""
        self.options = self.options._replace(timeout=seconds)
        if self.lane is not None:
            self.lane.native.set_timeout(seconds)

    def report_waits(self, seconds: float, among: str) -> None:
        """Carry out :meth:`.Communicator.report_waits`."""
        self._long_waits = LongWaits(seconds)
        self._name = f"rank {self.rank}{among and f' (counted among {among})'}"

    def look(self, fault: str = "") -> None:
        """Raise RankFailed if another rank has failed; called repeatedly during long waits.

        `fault` says what has not happened, if the caller knows for whom it waits.
        """
        self._look_for_failures()
        if self.watch is not None:
            self.watch()
        if self._long_waits is not None:
            wait = self._calls, self._waiting()  # the latter grows when a wait ends
            self._long_waits.look(wait, lambda: f"{self._name}; {fault or self._missing()}")

    def _missing(self) -> str:
        """Return the clauses of a timeout's text between the time and the remedy."""
        return "; ".join(self.explain("").split("; ")[1:-1])

    def _look_for_failures(self) -> None:
        assert self._failures is not None
        try:
            self._failures.look()
        except RankFailed:
            self.fail()
            raise

    def interrupt(self, reason: str) -> None:
        """Make the other ranks raise RankFailed where they wait; local."""
        if self._failures is not None and not self._freed:
            abandoned.extend(self._failures.send(reason))
        self.fail()

    @property
    def group(self) -> Any:
        """The ``SharedGroup`` of the ranks of this node; None without shared memory."""
        return None if self.lane is None else self.lane.group

    @property
    def traffic(self) -> Traffic:
        """Bytes sent and received by this rank, and its waiting time, by operation."""
        for counted in self.fast.take_traffic() or ():
            self._traffic.record(*counted)
        return self._traffic

    @property
    def memory_bytes(self) -> int:
        """Bytes of memory allocated so far."""
        return self._received.size + (0 if self.lane is None else self.lane.memory())

    def cached(self, kind: type[_Kept]) -> _Kept:
        """Return this communicator's object of type `kind`, which the first call creates."""
        kept = self._kept.get(kind)
        if kept is None:
            kept = self._kept[kind] = kind()
        return kept

    def barrier_before_free(self) -> None:
        """Wait for all ranks before `free`; do nothing if that is done or a collective failed."""
        if self._comm is not None and not self.failed:
            self.check_same_call("free")
            with suppress(RankFailed):
                self.barrier("free")

    def free(self) -> None:
        """Free communicators and memory; collective. A second call does nothing.

        After a failed collective it is local and does not wait. MPI then keeps communicators with
        unfinished messages until the process ends.
        """
        if self._freed:
            return
        self._traffic = self.traffic  # read the lane's counters before it is freed
        self._freed = True
        if self.lane is not None:
            self.lane.native.fail()
            self.lane.free(failed=self.failed)
        if self._comm is not None and not self.failed:
            self._comm.Free()
            self._comm = None
        self.lane, self.entries, self.fast = None, NO_ENTRIES, NO_ENTRIES

    def begin(self) -> float:
        """Begin a collective; return the start time for :meth:`finish`."""
        if self._freed:
            raise ValueError("the communicator is freed; make a new one")
        if self.failed:
            raise RuntimeError("a collective of this communicator has failed; make a new one")
        self._waited_before, _before.moved = self._waiting(), self._moved()
        self._rounds = 0
        return time.perf_counter()

    def check_same_call(self, operation: str, detail: str = "") -> None:
        """Announce the call to the ranks of this node; in checking mode compare it with all ranks.

        Other ranks name the announced call in the text of a timeout.

        Raises
        ------
        CollectiveMismatch
            On every rank, if the calls differ; the text has the call of each rank.
        """
        self._calls += 1
        self.announce(operation)
        if self.checks:
            self._compare_calls(operation, detail)

    def announce(self, operation: str) -> None:
        """Tell the ranks of this node which operation this rank is in, until `leave`."""
        if self.group is not None:
            code = OPERATIONS.index(operation) if operation in OPERATIONS else len(OPERATIONS) - 1
            self.group.enter(code)

    def _compare_calls(self, operation: str, detail: str) -> None:
        text = f"call {self._calls}, {operation}{detail and f' ({detail})'}"
        own = np.zeros(_CALL_BYTES, dtype=np.uint8)
        encoded = np.frombuffer(text.encode()[:_CALL_BYTES], dtype=np.uint8)
        own[: encoded.size] = encoded
        rows = self.gather_to_check(own, operation)
        calls = [row.tobytes().rstrip(b"\0").decode(errors="replace") for row in rows]
        found = agreement.differences(calls)
        if found is not None:
            self.leave()
            raise on_every_rank(CollectiveMismatch(found))

    def gather_to_check(self, own: NDArray[Any], operation: str) -> NDArray[Any]:
        """As :meth:`gather_rows`, for checking mode, which leaves the counted bytes as they are."""
        rows = self.gather_rows(own, operation)
        _before.moved = self._moved()
        return rows

    def leave(self) -> None:
        """Withdraw the announcement of `check_same_call`."""
        if self.group is not None:
            self.group.leave()

    def barrier(self, operation: str) -> None:
        """Wait for all ranks, with a timeout: for use before MPI calls that have none."""
        if self.lane is not None:
            self.call(self.entries.barrier, operation)
        elif self.size > 1:
            self.complete([self.mpi.Ibarrier()], operation)

    def call(self, entry: Callable[..., object], operation: str, *arguments: object) -> None:
        """Call one of `entries` as a part of an operation, which a timeout then names."""
        self._rounds += 1
        try:
            entry(*arguments)
        except CollectiveTimeout:
            raise CollectiveTimeout(self.explain(f"{operation} did not end")) from None

    def add_rounds(self, rounds: int) -> None:
        """Count transfers that a native entry has made in turn, for an emulated link."""
        self._rounds += rounds

    def finish(
        self,
        operation: str,
        start: float,
        sent: int,
        received: int,
        transfer: tuple[float, float] | None = None,
    ) -> None:
        """End a collective, and count these bytes, or those of its native messages if more.

        `transfer` has the start and the duration in seconds of the transfer over an emulated link.
        Default: now, and the time for these bytes.
        """
        if self.options.link is not None and self.size > 1:
            self._pace(*transfer or self._transfer(operation, max(sent, received)))
        self.leave()
        seconds = time.perf_counter() - start
        waiting = min(seconds, self._waiting() - self._waited_before)
        now, before = self._moved(), _before.moved
        sent, received = max(sent, now[0] - before[0]), max(received, now[1] - before[1])
        self._traffic.record(operation, sent, received, seconds, waiting, begun=start)

    def _pace(self, begun: float, seconds: float) -> None:
        """Wait until an emulated link has transferred the data of a collective."""
        assert self.options.link is not None
        sleep_until(self.options.link.outgoing.occupy(seconds, begun), self._look_for_failures)

    def _transfer(self, operation: str, nbytes: int) -> tuple[float, float]:
        """Return start and duration of a collective's transfer over an emulated link."""
        assert self.options.link is not None
        latencies = 1  # between neighbours
        if not operation.startswith("neighbor"):
            latencies = max(1, self._rounds) * (self.size - 1).bit_length()  # along a tree
        return time.perf_counter(), self.options.link.seconds(nbytes, latencies)

    def complete(
        self, requests: Sequence[Testable], operation: str, others: Sequence[Testable] = ()
    ) -> None:
        """Wait for some MPI requests, one after the other, with the timeout.

        `others` are further open requests. If the wait fails, MPI may still use the buffers of all
        of them, which are therefore kept.
        """
        self._rounds += 1
        for number, request in enumerate(requests):
            try:
                self._complete(request, operation)
            except GIVEN_UP:
                self.fail()
                abandoned.extend([*requests[number:], *others])
                raise

    def wait(
        self,
        operation: str,
        request: MPI.Request,
        status: MPI.Status | None = None,
        others: Sequence[MPI.Request] = (),
    ) -> None:
        """Wait for one request, and fill in its status."""
        self.complete([_Watched(request, status)], operation, others)

    def _complete(self, request: Testable, operation: str) -> None:
        if request.Test():
            return
        start = time.perf_counter()
        look = partial(self.look, getattr(request, "fault", ""))  # a message knows its partner
        nbytes = getattr(request, "nbytes", 0)
        if not poll(request.Test, self.options.timeout or math.inf, look, nbytes):
            raise CollectiveTimeout(self.explain(f"{operation} did not end"))
        self.waited += time.perf_counter() - start

    def explain(self, reason: str) -> str:
        """Return the text of a timeout, with the missing ranks if they are known."""
        if self.lane is not None:
            return str(self.lane.native.explain(reason))
        return (
            f"{reason} within {self.options.timeout} s; without the native module the missing rank "
            "is unknown; raise PAROPT_TIMEOUT if one is only slow"
        )

    def gather_rows(self, own: NDArray[Any], operation: str) -> NDArray[Any]:
        """Gather vectors of the same length and dtype from all ranks, as rows of a new array."""
        if self.size == 1:
            return own[None]
        rows = np.empty((self.size, own.size), dtype=own.dtype)
        if self.lane is not None:
            self.call(self.entries.allgather, operation, own, rows, None)
        else:
            self.complete([self.mpi.Iallgather(own, rows)], operation)
        return rows

    def on_any_rank(self, flag: bool, operation: str) -> bool:
        """Return whether any rank has set the flag."""
        count = np.array([flag], np.int32)
        if self.lane is not None:
            algorithm = "hierarchical" if self.shape.shares_memory else "recursive_doubling"
            self.call(self.entries.allreduce, operation, count, "sum", algorithm, None)
        elif self.has_mpi:
            self.complete([self.mpi.Iallreduce(count.copy(), count)], operation)
        else:
            count = self.gather_rows(count, operation)
        return bool(count.any())

    def gather_messages(
        self, own: NDArray[np.uint8], lengths: NDArray[np.int64], operation: str
    ) -> list[NDArray[np.uint8]]:
        """Gather the messages of all ranks; every rank passes all `lengths`.

        Returns views of a buffer that the next call overwrites.
        """
        from mpi4py import MPI

        ends = np.cumsum(lengths)
        total = int(ends[-1])
        self._received = grown(self._received, total)
        views = [self._received[end - n : end] for end, n in zip(ends, lengths, strict=True)]
        counts = [view.size for view in views]
        if self.lane is not None:
            own = own.copy() if np.may_share_memory(own, self._received) else own
            self.call(self.entries.allgather, operation, own, self._received[:total], counts)
            return views
        if total <= self.options.max_count:
            request = self.mpi.Iallgatherv(own, [self._received, counts, MPI.BYTE])
            self.complete([request], operation)
            return views
        # Offsets in the result exceed the range of MPI's int: broadcast one message at a time.
        views[self.rank][:] = own
        for root, view in enumerate(views):
            self.broadcast(view, root, operation)
        return views

    def swap_messages(
        self, payloads: Sequence[NDArray[np.uint8]], operation: str
    ) -> list[NDArray[np.uint8]]:
        """Send one message to each rank; return those received, in the order of the senders.

        Returns views of a buffer that the next call overwrites.
        """
        sizes = np.array([payload.size for payload in payloads], dtype=np.int64)
        lengths = np.empty_like(sizes)
        if self.lane is not None:
            self.call(self.entries.alltoall, operation, sizes, lengths, None, None)
        else:
            self.complete([self.mpi.Ialltoall(sizes, lengths)], operation)
        ends = np.cumsum(lengths)
        self._received = grown(self._received, int(ends[-1]))
        arrived = [self._received[end - n : end] for end, n in zip(ends, lengths, strict=True)]
        if self.lane is not None:
            buffers = np.concatenate(payloads), self._received[: ends[-1]]
            self.call(self.entries.alltoall, operation, *buffers, sizes.tolist(), lengths.tolist())
            return arrived
        arrived[self.rank][:] = payloads[self.rank]
        requests = []
        # Start after this rank, so that the ranks do not all send to the same one first.
        for shift in range(1, self.size):
            source, target = (self.rank - shift) % self.size, (self.rank + shift) % self.size
            requests += [
                self.mpi.Irecv(piece, source, _TAG) for piece in self._cut(arrived[source])
            ]
            requests += [
                self.mpi.Isend(piece, target, _TAG) for piece in self._cut(payloads[target])
            ]
        self.complete(requests, operation)
        return arrived

    def _cut(self, data: NDArray[np.uint8]) -> list[NDArray[np.uint8]]:
        step = self.options.piece_bytes
        return [data[at : at + step] for at in range(0, data.size, step)]

    def share_messages(
        self, own: NDArray[np.uint8], lengths: NDArray[np.int64], operation: str
    ) -> list[NDArray[np.uint8]]:
        """As :meth:`gather_messages`, but through shared memory if all ranks are on one node.

        The result is valid until the next call.
        """
        if self.lane is None or not self.in_memory:
            return self.gather_messages(own, lengths, operation)
        try:
            return self.natively(self.lane.native.share, own)
        except MemoryError as error:  # on all ranks
            if self.rank == 0:
                warn_of_private_memory(str(error))
            return self.gather_messages(own, lengths, operation)

    @property
    def in_memory(self) -> bool:
        """Whether all ranks share memory."""
        return self.shape.shares_memory and self.shape.nodes == 1

    def natively(self, call: Callable[..., _Kept], *arguments: Any) -> _Kept:
        """Call a native function that waits for other ranks; mark a failure of the communicator."""
        try:
            return call(*arguments)
        except (*GIVEN_UP, RuntimeError) as error:
            self._note_error(error, (call, *arguments))
            raise

    def _note_error(self, error: BaseException, arguments: Sequence[object]) -> None:
        if self.module is not None:
            kept = [[*one] if isinstance(one, list) else one for one in arguments]
            abandon(self.module, self.lane, self.entries, self.fast, kept)
        if isinstance(error, GIVEN_UP):
            self.fail()

    def fail(self) -> None:
        """Forbid further collectives, including those by native entries."""
        self.failed = True
        if self.lane is not None:
            self.lane.native.fail()

    def broadcast(self, flat: NDArray[np.uint8], root: int, operation: str) -> None:
        """Overwrite bytes on every rank with those of `root`."""
        if self.lane is not None:
            self.call(self.entries.broadcast, operation, flat, root)
            return
        step = self.options.max_count
        for begin in range(0, flat.size, step):
            self.complete([self.mpi.Ibcast(flat[begin : begin + step], root)], operation)

    def _waiting(self) -> float:
        return self.waited + (0.0 if self.lane is None else self.lane.native.waited())

    def _moved(self) -> tuple[int, int]:
        """Return the bytes that this thread's native messages have sent and received so far."""
        return (0, 0) if self.module is None else self.module.counts()[:2]
