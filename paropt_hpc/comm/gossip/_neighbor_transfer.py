"""Messages to and from a rank's neighbors that travel while it computes."""

import atexit
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

from paropt_hpc.comm.core._tags import Tag
from paropt_hpc.comm.core.buffers import as_bytes
from paropt_hpc.comm.core.polling import Background
from paropt_hpc.comm.core.transport import Transport
from paropt_hpc.comm.network.pacing import _Thread
from paropt_hpc.comm.transfers.point_to_point import Message, post
from paropt_hpc.errors import CollectiveTimeout, RankFailed
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array

_OPERATION = "neighbor_exchange"
_POLL_SECONDS = 0.002
_open: list["OpenTransfer"] = []


class OpenTransfer:
    """Messages that have been posted, and that are completed before their communicator ends.

    MPI moves bytes only while it is called. So a `background` thread, if there is one, polls until
    `wait`. A transfer that has ended is forgotten, since its owner may have been dropped.
    """

    def __init__(self, transport: Transport, batch: Message, background: _Thread | None) -> None:
        from mpi4py import MPI

        self.transport, self._batch = transport, batch
        self._idle = Background(_POLL_SECONDS, transport.module)
        self._polling = threading.Lock()
        if background is None:
            for earlier in _open[:]:
                earlier._forget_if_ended()
        _open.append(self)
        _settle_before_finalize(MPI)
        if background is not None:
            background.start(self._poll)

    def wait(self) -> None:
        """Wait until all messages are sent and received, with the communicator's timeout."""
        self.stop_polling()
        with self.transport.guard:
            self._batch.wait(_OPERATION)
        self.forget()

    def forget(self) -> None:
        """Note that all messages have ended."""
        with suppress(ValueError):
            _open.remove(self)

    def stop_polling(self) -> None:
        """Take the messages back from the thread, even if it has not come to them yet."""
        self._idle.set(True)
        with self._polling:
            pass

    def _poll(self) -> None:
        with self._polling, suppress(Exception):  # the batch keeps its error for `wait`
            if not self._idle.awaited.is_set():
                self._batch.advance(self._idle)
            if not self._idle.awaited.is_set():
                self._forget_if_ended()

    def _forget_if_ended(self) -> None:
        if self._batch.must_be_completed or self.transport.failed or self.transport.freed:
            return
        with suppress(Exception):  # the batch keeps its error for `wait`
            if self._batch.Test():
                self.forget()


class NeighborTransfer(OpenTransfer):
    """Begins to send `payload` to the `targets`, and to fill a buffer from each source; local.

    The traffic counts `counted` bytes per message. Arrays on a GPU take the communicator's route,
    which all ranks must have connected.
    """

    def __init__(
        self,
        transport: Transport,
        payload: Array,
        targets: Sequence[int],
        incoming: Mapping[int, Array],
        *,
        counted: int,
        background: _Thread | None = None,
    ) -> None:
        began = transport.begin()
        if device.is_device(payload):
            from paropt_hpc.comm.gpu._device_transport import connect

            sends = [(rank, payload) for rank in targets]
            with transport.guard:
                batch = connect(transport, payload).post(Tag.GOSSIP, sends, [*incoming.items()])
        else:
            own = as_bytes(payload)
            receives = [(rank, as_bytes(buffer)) for rank, buffer in incoming.items()]
            batch = post(transport, Tag.GOSSIP, [(rank, own) for rank in targets], receives)
        if counted:
            volume = counted * len(targets), counted * len(incoming)
            transport.count_start(_OPERATION, began, *volume)
        super().__init__(transport, batch, background)


@cache
def polling_thread() -> _Thread | None:
    """Return the one thread for all transfers of this process; None if MPI allows no threads."""
    from mpi4py import MPI

    return _Thread("paropt-gossip") if MPI.Query_thread() == MPI.THREAD_MULTIPLE else None


@atexit.register
def settle(transport: Transport | None = None) -> None:
    """Complete the open transfers of a communicator, or of all: neighbors may still need them."""
    for transfer in [one for one in _open if transport in (None, one.transport)]:
        transfer.stop_polling()
        if not (transfer.transport.failed or transfer.transport.freed):
            with suppress(CollectiveTimeout, RankFailed, RuntimeError):
                transfer.wait()


@cache
def _settle_before_finalize(mpi: Any) -> None:
    """MPI_Finalize first deletes the attributes of MPI_COMM_SELF."""
    mpi.COMM_SELF.Set_attr(mpi.Comm.Create_keyval(delete_fn=lambda *_: settle()), True)
