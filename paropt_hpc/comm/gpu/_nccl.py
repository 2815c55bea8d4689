"""Device memory by NCCL's sends and receives, through CuPy.

NCCL only moves bytes here, so sums keep our order. It neither compares sizes nor has a timeout. So
the hosts exchange the sizes of each batch by MPI, poll an event behind it, and abort NCCL's
communicator if either fails.
"""

import atexit
import platform
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.core._tags import Tag
from paropt_hpc.comm.core._watchdog import creation_seconds, deadline
from paropt_hpc.comm.core.transport import Transport
from paropt_hpc.comm.gpu._route import Addressed, Route, one_per_stream
from paropt_hpc.comm.transfers.point_to_point import Message, post
from paropt_hpc.errors import ConfigError, ParoptError, install_hint, on_every_rank
from paropt_hpc.kernels import device

VARIABLE = "PAROPT_NCCL"

_LINGER_SECONDS = 0.5  # a send ends on the GPU before NCCL's thread has passed it to the network

# CuPy's destructor waits for the other ranks, so the garbage collector must not get at these.
_open: list["Nccl"] = []


class Nccl(Route):
    """An NCCL communicator with a stream of its own on GPU `number`; creation is collective."""

    def __init__(
        self,
        transport: Transport,
        number: int,
        asker: str = f"{VARIABLE}=1",
        remedy: str = "unset it",
    ) -> None:
        super().__init__(transport)
        self._number = number
        self._comm = _join(transport, number, asker, remedy)
        self._stream = device.Stream(number)
        self._connected: set[tuple[int, int]] = set()  # senders and receivers
        self._pending: dict[_Batch, Any] = {}  # with the event behind each
        self._ended = 0.0  # when the last batch did
        _open.append(self)

    def _post(self, tag: int, sends: Addressed, receives: Addressed) -> Message:
        if (number := (sends or receives)[0][1].number) != self._number:
            raise ValueError(
                f"with {VARIABLE}=1 the arrays of a communicator must stay on GPU {self._number}, "
                f"got one on GPU {number}; use another communicator for it"
            )
        batch, own = _Batch(self, tag, sends, receives), self._transport.rank
        pairs = {(own, rank) for rank, _ in sends} | {(rank, own) for rank, _ in receives}
        with self._aborting():
            # NCCL would block until new peers arrive, and a swap is awaited at once anyway.
            if tag == Tag.SWAP or not pairs <= self._connected:
                sends, receives = batch.matching()  # peers may block for these; the rest raises
                self._connected |= pairs
            self._pending[batch] = self._launch(sends, receives)
        return batch

    def _launch(self, sends: Addressed, receives: Addressed) -> Any:
        """Enqueue one group after the work on the arrays' streams; return an event behind it."""
        nccl, cuda, stream = device.nccl(), device.cupy().cuda, self._stream.handle
        for view in one_per_stream(data for _, data in (*sends, *receives)):
            device.order(view, stream, view.stream)
        with _connecting(self._transport):
            nccl.groupStart()
            try:
                for call, way in (self._comm.send, sends), (self._comm.recv, receives):
                    for rank, data in way:
                        call(device.view(data).pointer, data.size, nccl.NCCL_UINT8, rank, stream)
            finally:
                nccl.groupEnd()
        event = cuda.Event(disable_timing=True)
        cuda.runtime.eventRecord(event.ptr, stream)
        return event

    def allreduce(self, view: device.View, kind: int, op: int) -> None:
        """Run NCCL's own all-reduce in place, and wait without a timeout."""
        with device.selected(view):
            self._comm.allReduce(view.pointer, view.pointer, view.size, kind, op, view.stream)
        device.synchronize(view)
        self._ended = time.monotonic()

    def has_ended(self, batch: "_Batch") -> bool:
        """Return whether the GPU has finished a batch; raise NCCL's errors."""
        if batch not in self._pending:
            return True
        with device.on(self._number):
            done = bool(self._pending[batch].done)
            self._comm.check_async_error()
        return done

    def complete(self, batch: "_Batch", operation: str) -> None:
        """Wait for a batch, with the timeout."""
        if batch in self._pending:
            with self._aborting(), device.on(self._number):
                batch.compare_sizes()
                self._transport.wait_until(lambda: self.has_ended(batch), f"{operation} by NCCL")
                del self._pending[batch]
            self._ended = time.monotonic()

    @contextmanager
    def _aborting(self) -> Iterator[None]:
        """End NCCL's kernels after an error: they would spin for ever."""
        try:
            yield
        except BaseException as error:
            self._transport.give_up(error)
            self.close()
            raise

    def close(self, *, collective: bool = False) -> None:
        """Free NCCL's communicator. Only its abort does not wait for the other ranks."""
        if self not in _open:
            return
        _open.remove(self)
        is_sound = not (self._transport.failed or self._pending)
        with device.on(self._number):
            if is_sound and collective:
                self._comm.destroy()
                return
            if is_sound and self._transport.shape.nodes > 1:
                time.sleep(max(0.0, self._ended + _LINGER_SECONDS - time.monotonic()))
            self._comm.abort()


class _Transfer(NamedTuple):
    """A send or a receive."""

    peer: int
    data: device.DeviceArray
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

    def __init__(self, route: Nccl, tag: int, sends: Addressed, receives: Addressed) -> None:
        self._route, transport = route, route._transport
        self._sends, self._receives = (
            [_Transfer(rank, data, np.array([data.size, -1], np.int64)) for rank, data in way]
            for way in (sends, receives)
        )
        offers = _post_sizes(transport, tag, self._sends, self._receives)
        answers = _post_sizes(transport, Tag.NCCL_READY, self._receives, self._sends)
        super().__init__(transport, *offers._parts, *answers._parts)

    def matching(self) -> list[Addressed]:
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


def gpu_name(number: int) -> tuple[str, str]:
    """Return what tells a GPU from all others: its host and its UUID."""
    return platform.node(), device.required().device_info(number)[-1]


def _join(transport: Transport, number: int, asker: str, remedy: str) -> Any:
    """Return an NCCL communicator of all ranks; collective. The texts are for errors."""
    transport.barrier("allreduce")
    gpus, faults = zip(*transport.mpi.allgather((gpu_name(number), _why_missing())), strict=True)
    if any(faults):
        raise on_every_rank(ConfigError(f"{asker} needs {max(faults)}, or {remedy}"))
    first: dict[tuple[str, str], int] = {}
    for rank, gpu in enumerate(gpus):
        if first.setdefault(gpu, rank) != rank:
            raise on_every_rank(
                ConfigError(
                    f"{asker} needs a GPU for every rank, but ranks {first[gpu]} and {rank} share "
                    f"one on {gpu[0]}; start as many ranks as GPUs, or {remedy}"
                )
            )
    nccl = device.nccl()
    with device.on(number), _connecting(transport):
        name = transport.mpi.bcast(nccl.get_unique_id() if transport.rank == 0 else None)
        return nccl.NcclCommunicator(transport.size, name, transport.rank)


def _why_missing() -> str:
    """Return what this rank lacks, with the remedy; empty if it has NCCL."""
    try:
        if device.nccl().available:
            return ""
    except ConfigError as error:
        return f"CuPy: {error}"
    cuda = device.cupy().cuda.runtime.runtimeGetVersion() // 1000
    return f"NCCL; {install_hint(f'nvidia-nccl-cu{cuda}')}"


def _connecting(transport: Transport) -> AbstractContextManager[None]:
    """Return the deadline of a call that cannot be cancelled, which ends the job."""
    seconds = creation_seconds(transport.options.timeout, transport.size)
    text = (
        f"rank {transport.rank}: CollectiveTimeout: NCCL did not reach the other ranks within "
        f"{seconds:g} s; NCCL_DEBUG=INFO shows why; raise PAROPT_TIMEOUT if they are only slow"
    )
    return deadline(seconds, lambda: text)


@atexit.register
def _close_all() -> None:
    """Complete what neighbors may still need, unless an exception ends the program."""
    for route in _open.copy():
        if hasattr(sys, "last_value"):
            route._transport.fail()
        with suppress(ParoptError, RuntimeError):
            for batch in () if route._transport.failed else list(route._pending):
                batch.complete("neighbor_exchange")
        route.close()
