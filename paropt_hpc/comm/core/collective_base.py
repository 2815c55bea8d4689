"""The base of all collectives of a communicator: its private duplicate, timeout and counters.

A collective calls :meth:`Transport.begin`, checks its arguments, calls entries of the endpoint
inside :meth:`Transport.collective`, and ends with :meth:`Transport.finish`. For usual arguments the
entries of `Transport.fast` do all of that themselves.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, TypeVar

import numpy as np
from numpy.typing import NDArray

from paropt_hpc import errors
from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.comm.core import remote_errors
from paropt_hpc.comm.core.native_endpoint import OPERATIONS, Lane, LaneOptions, abandoned
from paropt_hpc.comm.core.native_entries import Entries
from paropt_hpc.comm.core.polling import ON_LOOK, LongWaits, Testable, poll
from paropt_hpc.comm.core.remote_errors import Failures
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.gpu_context import in_gpu_context
from paropt_hpc.comm.network.cost_model import Shape
from paropt_hpc.comm.network.emulated_link import sleep_until
from paropt_hpc.comm.network.node_layout import lay_out
from paropt_hpc.comm.network.traffic import Traffic

if TYPE_CHECKING:
    from mpi4py import MPI


GIVEN_UP = (errors.CollectiveTimeout, errors.RankFailed, KeyboardInterrupt, SystemExit)
"""Exceptions that end a wait for other ranks early; signals raise the last two."""

_CALL_BYTES = 96  # length of the text that ranks compare in checking mode
_CODES = {name: code for code, name in enumerate(OPERATIONS)}

_TWO_THREADS = (
    "two threads are in blocking collectives of one communicator at the same time, which would mix "
    "their arrays; give each thread its own communicator, by comm.Dup() in mpi4py or comm.split(0)"
)

_Kept = TypeVar("_Kept")


class _UsageAtStart(threading.local):
    """The bytes sent and received and the seconds waited when this thread's collective began."""

    sent, received, waited = 0, 0, 0.0


_before = _UsageAtStart()


class _BeforeSending:
    """A block that precedes the first message of a step, and may call the user's code."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None:
            vars(error)["_in_step"] = self  # guards let it pass


before_sending = _BeforeSending()


class _Guard(NamedTuple):
    """A block that all ranks must finish, or later calls would take the data of this one."""

    transport: Transport
    operation: str = ""
    turn: threading.RLock | None = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self.turn is not None:
            self.turn.release()
        if error is not None:
            self.transport.note_error(error)
        if self.operation and not self.transport.failed:
            self.transport.endpoint.leave()
        elif self.operation and isinstance(error, errors.CollectiveTimeout):
            _, verb, rest = str(error).partition(" did not end")  # the entry may be only a part
            error.args = (self.operation + verb + rest,) if verb else error.args


@renamed_attributes(_traffic="recorded")
class Transport:
    """The part of a communicator that its collectives use.

    It duplicates `mpi_comm`, which is collective; without one it has a single rank and no MPI.
    `module` is ``paropt_hpc._mpi``; without it, `fallback` makes the endpoint from this transport.

    Attributes
    ----------
    rank, size, node_rank, node_size, node_ranks, shape
        See :class:`paropt_hpc.comm.Communicator`.
    lane : Lane or None
        None without the native module.
    endpoint
        Moves the data: ``_mpi.Endpoint``, or an object of Python with the same methods.
    nodes : tuple of tuple of int
        The ranks of every node.
    entries, fast, deferred : Entries
        Those of the endpoint. The fast ones announce and count their calls. So do the deferred
        ones, which only start a collective: no other may be called before it has ended.
    checks : bool
        Checking mode: compare the calls of all ranks before each collective.
    failed : bool
        Whether a collective has failed: its buffers are not freed, and no other may begin.
    waited : float
        Seconds spent waiting in collectives of the MPI library.
    exchanges : int
        Number of the user's own exchanges with neighbors, which can stand in for steps of gossip.
    turn : threading.RLock or None
        Held by the thread that is in a blocking collective or a step; None on a single rank.
    gossip_turn : threading.RLock or None
        Likewise for a step among neighbors, whose messages cannot meet those of a collective.
    """

    exchanges = 0
    defers_signals = False
    is_self = False  # whether it stems from MPI.COMM_SELF
    _also_watch: Callable[[], None] | None = None
    turn: threading.RLock | None = None
    gossip_turn: threading.RLock | None = None
    _has_two_threads = False
    shortcuts: Entries  # `fast`, or none while Python must see every call

    def __init__(
        self,
        options: LaneOptions,
        fallback: Callable[[Transport], Any],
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
        self._fallback = fallback
        self.shape = Shape(1, 1, 1, 1, shares_memory=False)
        self.failed = False
        self.waited = 0.0
        self.freed = False
        self._comm: MPI.Intracomm | None = None
        self.recorded = Traffic()
        self._calls = 0
        self._kept: dict[type[Any], Any] = {}
        self._failures: Failures | None = None
        self.watch: Callable[[], None] | None = None  # raises to end a wait that cannot succeed
        self._long_waits: LongWaits | None = None
        self._name = ""  # of this rank, in the report of a long wait
        if mpi_comm is not None:
            self._connect(mpi_comm)
        self.checks = check and self.size > 1
        self._attach(self.lane.endpoint if self.lane else fallback(self))

    def _attach(self, endpoint: Any) -> None:
        self.endpoint = endpoint
        self.entries = Entries(**endpoint.entries(counts=False, defers=False))
        self.fast = Entries(**endpoint.entries(counts=True, defers=False))
        self.deferred = Entries(**endpoint.entries(counts=True, defers=True))
        endpoint.set_timeout(self.options.timeout, True)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the endpoint, which a serial communicator makes anew."""
        native = "endpoint", "_fallback", "entries", "fast", "shortcuts", "deferred"
        return vars(self) | dict.fromkeys(native)

    def _connect(self, mpi_comm: MPI.Intracomm) -> None:
        from mpi4py import MPI

        comm = self._comm = mpi_comm.Dup()
        comm.Set_errhandler(MPI.ERRORS_RETURN)  # mpi4py raises them as exceptions
        self.rank, self.size = comm.Get_rank(), comm.Get_size()
        self._failures, self.is_self = Failures(comm), mpi_comm == MPI.COMM_SELF
        if self.size > 1:
            self.turn, self.gossip_turn = threading.RLock(), threading.RLock()
        layout = lay_out(comm, self.options.node_size, self.options.leaders)
        if self.module is None:
            layout.free()
        else:
            self.lane = Lane(self.module, comm, layout, self)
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
    def has_mpi(self) -> bool:
        """Whether this communicator uses MPI."""
        return self._comm is not None

    def set_timeout(self, seconds: float, *, background: bool = False) -> None:
        """Set the timeout of later waits, also of `background` reductions; 0 for no limit."""
        self.options = self.options._replace(timeout=seconds)
        self.endpoint.set_timeout(seconds, background)

    def defer_signals(self) -> None:
        """Let no signal handler run while a sum writes its result, as in a call of mpi4py."""
        self.defers_signals = True
        self.endpoint.defer_signals(Tag.FAILURE)

    def report_waits(self, seconds: float, among: str) -> None:
        """Carry out :meth:`.Communicator.report_waits`."""
        self._long_waits = LongWaits(seconds)
        self._name = f"rank {self.rank}{among and f' (counted among {among})'}"

    def look(self, fault: str = "") -> None:
        """Raise RankFailed if another rank has failed; called repeatedly during long waits.

        `fault` says what has not happened, if the caller knows for whom it waits.
        """
        self.endpoint.beat()
        if self._has_two_threads:
            raise errors.RankFailed(_TWO_THREADS)
        self.look_for_failures()
        for watch in filter(None, (self.watch, self._also_watch)):
            watch()
        if on_look := ON_LOOK.get():
            on_look((id(self), self._calls, self._waiting()))
        if self._long_waits is not None:
            wait = self._calls, self._waiting()  # the latter grows when a wait ends
            missing = self.endpoint.missing
            self._long_waits.look(wait, lambda: f"{self._name}; {fault or missing(-1)}")

    @contextmanager
    def watching(self, watch: Callable[[], None] | None) -> Iterator[None]:
        """Let long waits inside the block call `watch` repeatedly, which may raise to end them."""
        self._also_watch = watch
        try:
            yield
        finally:
            self._also_watch = None

    def look_for_failures(self) -> None:
        """Raise if another rank has failed."""
        assert self._failures is not None
        try:
            self._failures.look()
        except errors.RankFailed:
            self.fail()
            raise

    def interrupt(self, reason: str) -> None:
        """Make the other ranks raise RankFailed where they wait; local."""
        if self._failures is not None and not self.freed:
            abandoned.extend(self._failures.send(reason))
        self.fail()

    @property
    def group(self) -> Any:
        """The ``SharedGroup`` of the ranks of this node; None without shared memory."""
        return None if self.lane is None else self.lane.group

    @property
    def traffic(self) -> Traffic:
        """Bytes sent and received by this rank, and its waiting time, by operation."""
        for code, *counted in self.endpoint.take_traffic() or ():
            self.recorded.record(OPERATIONS[code], *counted)
        return self.recorded

    def cached(self, kind: type[_Kept]) -> _Kept:
        """Return this communicator's object of type `kind`, which the first call creates."""
        kept = self._kept.get(kind)
        if kept is None:
            kept = self._kept[kind] = kind()
        return kept

    def barrier_before_free(self) -> None:
        """Wait for all ranks before `free`; do nothing if that is done or a collective failed."""
        if self._comm is not None and not self.failed:
            with suppress(errors.RankFailed), self.collective("free"):
                self.entries.barrier()

    def free(self) -> None:
        """Free communicators and memory; collective. A second call does nothing.

        After a failed collective it is local and does not wait. MPI then keeps communicators with
        unfinished messages until the process ends.
        """
        if self.freed:
            return
        self.endpoint.stop(self.failed)
        self.endpoint.has_open_messages()  # releases the buffers of those that have ended
        self.endpoint.fail()
        self.recorded = self.traffic  # read the endpoint's counters before it is freed
        self.freed = True
        if self.lane is not None:
            self.lane.free(failed=self.failed)
        if self._comm is not None and not self.failed:
            self._comm.Free()
            self._comm = None
        self.lane = None
        self._attach(self._fallback(self))

    def begin(self) -> float:
        """Begin a collective; return the start time for :meth:`finish`."""
        if self.freed:
            raise ValueError("the communicator is freed; make a new one")
        if self._has_two_threads:
            raise RuntimeError(_TWO_THREADS)
        if self.failed:
            raise RuntimeError("a collective of this communicator has failed; make a new one")
        _before.sent, _before.received, waited = self.endpoint.usage()
        _before.waited = self.waited + waited
        return time.perf_counter()

    @property
    def guard(self) -> _Guard:
        """A context that gives the communicator up if an exception leaves the ranks out of step."""
        return _Guard(self)

    def collective(self, operation: str, detail: str = "") -> _Guard:
        """Announce the call to this node's ranks, which name it in a timeout; return a `guard`.

        In checking mode, all ranks raise CollectiveMismatch if their calls differ.
        """
        self._calls += 1
        guard = self.announce(operation)
        try:
            if self.checks:
                self._compare_calls(operation, detail)
        except BaseException as error:
            guard.__exit__(None, error, None)
            raise
        return guard

    def announce(self, operation: str) -> _Guard:
        """As :meth:`collective`, without the comparison."""
        turn = None if operation == "iallreduce" else self.take_turn()
        self.endpoint.enter(_CODES.get(operation, len(OPERATIONS) - 1))
        return _Guard(self, operation, turn)

    def take_turn(self, *, gossips: bool = False) -> threading.RLock | None:
        """Acquire and return a turn, which the caller releases; raise if another thread has it."""
        turn = self.gossip_turn if gossips else self.turn
        if turn is not None and not turn.acquire(False):
            self.refuse_thread()
        return turn

    def refuse_thread(self) -> NoReturn:
        """Raise in a second thread, and give up: other ranks may have met the first one instead."""
        self._has_two_threads = True
        if not self.failed:
            self.interrupt(_TWO_THREADS)
        raise RuntimeError(_TWO_THREADS)

    def _compare_calls(self, operation: str, detail: str) -> None:
        text = f"call {self._calls}, {operation}{detail and f' ({detail})'}"
        own = np.frombuffer(text.encode()[:_CALL_BYTES].ljust(_CALL_BYTES, b"\0"), np.uint8).copy()
        rows = self.gather_to_check(own)
        calls = [row.tobytes().rstrip(b"\0").decode(errors="replace") for row in rows]
        found = remote_errors.differences(calls)
        if found is not None:
            raise errors.on_every_rank(errors.CollectiveMismatch(found))

    def gather_to_check(self, own: NDArray[Any]) -> NDArray[Any]:
        """As :meth:`gather_rows`, for checking mode, which leaves the counted bytes as they are."""
        rows = self.gather_rows(own)
        _before.sent, _before.received, _ = self.endpoint.usage()
        return rows

    def finish(
        self,
        operation: str,
        start: float,
        sent: int,
        received: int,
        transfer: tuple[float, float] | None = None,
        rounds: int = 1,
    ) -> None:
        """End a collective, and count these bytes, or those of its native messages if more.

        `transfer` has the start and the duration in seconds of the transfer over an emulated link.
        Default: now, and the time for these bytes in so many `rounds`.
        """
        if self.options.link is not None and self.size > 1:
            self._pace(*transfer or self._transfer(operation, max(sent, received), rounds))
        seconds, now = time.perf_counter() - start, self.endpoint.usage()
        sent, received = max(sent, now[0] - _before.sent), max(received, now[1] - _before.received)
        waiting = min(seconds, self.waited + now[2] - _before.waited)
        self.recorded.record(operation, sent, received, seconds, waiting, begun=start)

    def count_start(self, operation: str, began: float, sent: int = 0, received: int = 0) -> None:
        """Count a call that has started a request."""
        self.recorded.record(operation, sent, received, time.perf_counter() - began, begun=began)

    def count_wait(self, operation: str, began: float, sent: int = 0, received: int = 0) -> None:
        """Count the wait for a request."""
        seconds = time.perf_counter() - began
        self.recorded.record(operation, sent, received, seconds, seconds, calls=0, begun=began)

    def _pace(self, begun: float, seconds: float) -> None:
        """Wait until an emulated link has transferred the data of a collective."""
        assert self.options.link is not None
        sleep_until(self.options.link.outgoing.occupy(seconds, begun), self.look_for_failures)

    def _transfer(self, operation: str, nbytes: int, rounds: int) -> tuple[float, float]:
        """Return start and duration of a collective's transfer over an emulated link."""
        assert self.options.link is not None
        latencies = 1  # between neighbours
        if not operation.startswith("neighbor"):
            latencies = rounds * (self.size - 1).bit_length()  # along a tree
        return time.perf_counter(), self.options.link.seconds(nbytes, latencies)

    def complete(self, requests: Sequence[Testable], operation: str, peer: int = -1) -> None:
        """Wait for the MPI requests of a collective, one after the other, with the timeout."""
        for request in requests:
            self.wait(operation, request, None, requests, peer)

    def wait(
        self,
        operation: str,
        request: Any,
        status: MPI.Status | None = None,
        others: Sequence[Testable] = (),
        peer: int = -1,
    ) -> None:
        """Wait for one MPI request of a collective, and fill in its status.

        If the wait fails, MPI may still use its buffer and those of the `others`, which are kept.
        """
        test = partial(in_gpu_context, request.Test, *(() if status is None else (status,)))
        try:
            self.wait_until(test, operation, peer)
        except BaseException as error:
            abandoned.extend([request, *others])
            self.give_up(error)
            raise

    def wait_until(
        self,
        done: Callable[[], bool],
        operation: str = "",
        peer: int = -1,
        *,
        fault: str = "",
        nbytes: int = 0,
        alert_seconds: float = 0.0,
    ) -> None:
        """Poll with the timeout. Its text names the operation, or else the `fault` of a message."""
        start, timeout = time.perf_counter(), self.options.timeout
        try:
            look = partial(self.look, fault)
            if not poll(done, timeout or math.inf, look, nbytes, alert_seconds=alert_seconds):
                late = f"{fault} within {timeout:g} s; raise PAROPT_TIMEOUT if it is only slow"
                raise errors.CollectiveTimeout(
                    late if fault else self.explain(f"{operation} did not end", peer, timeout)
                )
        except GIVEN_UP:
            self.fail()
            raise
        self.waited += time.perf_counter() - start

    def explain(self, reason: str, peer: int, seconds: float) -> str:
        """Return the text of a timeout; `peer` is the rank that is awaited, or -1."""
        remedy = "raise PAROPT_TIMEOUT if they are only slow"
        return f"{reason} within {seconds:.1f} s; {self.endpoint.missing(peer)}; {remedy}"

    def gather_rows(self, own: NDArray[Any]) -> NDArray[Any]:
        """Gather vectors of the same length and dtype from all ranks, as rows of a new array."""
        if self.size == 1:
            return own[None]
        rows = np.empty(self.size * own.nbytes, np.uint8)
        self.entries.allgather(own.reshape(-1).view(np.uint8), rows, None)
        return rows.view(own.dtype).reshape(self.size, own.size)

    def on_any_rank(self, flag: bool) -> bool:
        """Return whether any rank has set the flag."""
        count = np.array([flag], np.int32)
        if self.group is None:
            return bool(self.gather_rows(count).any())
        self.entries.allreduce(count, "sum", "hierarchical", count)
        return bool(count[0])

    @property
    def in_memory(self) -> bool:
        """Whether all ranks share memory."""
        return self.shape.shares_memory and self.shape.nodes == 1

    def note_native_error(self, error: BaseException, is_fatal: bool, arguments: Any) -> None:
        """Take note of the exception of a native entry, and keep what MPI may still use."""
        if self.module is not None and self.module.transfers_left():
            kept = [[*one] if isinstance(one, list) else one for one in arguments]
            abandoned.extend((self.endpoint, kept))
        if self._has_two_threads and type(error) is RuntimeError:
            error.args = (_TWO_THREADS,)  # the entry knows only that the communicator has failed
        if is_fatal or isinstance(error, GIVEN_UP):
            vars(error).pop("on_every_rank", None)  # it holds for this node only
            self.give_up(error)

    def note_error(self, error: BaseException) -> None:
        """Give up after an exception amid a call, unless it is known to be raised in step."""
        if self.may_be_out_of_step(error):
            self.give_up(error)

    @staticmethod
    def may_be_out_of_step(error: BaseException) -> bool:
        """Return whether an exception amid a call may have left messages unmatched."""
        in_step = errors.is_on_every_rank(error) or hasattr(error, "_in_step")
        return isinstance(error, GIVEN_UP) or not (in_step or isinstance(error, errors.ParoptError))

    def give_up(self, error: BaseException) -> None:
        """Forbid further calls, and end the waits of the other ranks if nothing else will."""
        if self.failed or self.size == 1:
            return
        self.fail()
        if not isinstance(error, GIVEN_UP):
            self.interrupt(f"{type(error).__name__}: {error}"[:1000])

    def fail(self) -> None:
        """Forbid further collectives, including those by native entries."""
        self.failed = True
        self.endpoint.fail()

    def _waiting(self) -> float:
        return float(self.waited + self.endpoint.usage()[2])
