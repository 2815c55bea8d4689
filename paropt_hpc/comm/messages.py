"""Point-to-point messages, and collectives on bytes whose length differs between ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import as_int
from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.comm.core import remote_errors
from paropt_hpc.comm.core.buffers import as_bytes
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.mpi4py_names import with_usage_hint
from paropt_hpc.comm.core.native_entries import NO_ENTRIES, Entries
from paropt_hpc.comm.core.request import ReceiveRequest, Request
from paropt_hpc.comm.gossip import neighbor_exchange
from paropt_hpc.comm.gossip.neighbor_exchange import NeighborMessage, as_message
from paropt_hpc.comm.topology import PushTopology, Topology
from paropt_hpc.comm.transfers import point_to_point
from paropt_hpc.errors import on_every_rank
from paropt_hpc.kernels import device


@renamed_attributes(_transport="transport")
class Messages:
    """The messages of a :class:`~paropt_hpc.comm.Communicator`.

    All methods but the point-to-point ones are collective: every rank calls them in the same order.
    """

    def __init__(self, transport: Transport) -> None:
        self.rank, self.size = transport.rank, transport.size
        self.transport = transport
        self._fast = transport.shortcuts = self._fast_entries()
        self._neighborhoods = transport.cached(neighbor_exchange.Neighborhoods)

    def _fast_entries(self) -> Entries:
        """Return the native entries, unless checking mode or an emulated link needs Python."""
        transport = self.transport
        return NO_ENTRIES if transport.checks or transport.options.link else transport.fast

    def isend(self, buffer: NDArray[Any], dest: int, tag: int = 0) -> Request:
        """Begin to send a buffer to one rank; local.

        Messages with the same sender and tag arrive in the order in which they were sent.

        Parameters
        ----------
        buffer : ndarray, any shape and numeric dtype, contiguous, aligned
            Must not change before the request is done.
        dest : int
            Another rank.
        tag : int
            From 0 to a limit that depends on the MPI library, at least 8000.

        Returns
        -------
        Request
            Done when `buffer` may be used again. Its ``wait`` has the communicator's timeout.
        """
        request = self._fast.isend(buffer, dest, tag)
        return request or point_to_point.isend(self.transport, buffer, dest, tag)

    def swap(
        self,
        outgoing: Sequence[NDArray[Any]],
        incoming: Sequence[NDArray[Any]],
        operation: str = "swap",
        *,
        idle: Callable[[], bool] | None = None,
    ) -> None:
        """Send a buffer to each rank, and fill one from each: an all-to-all of known sizes.

        No lengths are exchanged, so it takes one latency.

        Parameters
        ----------
        outgoing, incoming : sequence of ndarray, one for each rank, contiguous
            A buffer that is sent has as many bytes as the one that it fills. Either all are on the
            host, or all on one GPU.
        operation : str
            The name in `traffic` and in errors.
        idle : callable, optional
            For a background thread: called between polls, and may sleep. No timeout runs until it
            returns False.
        """
        if idle is None and operation == "swap" and self._fast.swap(outgoing, incoming):
            return
        if not len(outgoing) == len(incoming) == self.size:
            raise ValueError(
                f"outgoing and incoming must have a buffer for each of {self.size} ranks, got "
                f"{len(outgoing)} and {len(incoming)}"
            )
        if device.is_device(incoming[0]):
            self._swap_on_gpu(outgoing, incoming, operation, idle)
            return
        sent = [as_bytes(one, "outgoing", writable=False) for one in outgoing]
        filled = [as_bytes(one, "incoming") for one in incoming]
        if incoming[self.rank] is not outgoing[self.rank]:
            filled[self.rank][:] = sent[self.rank]
        self._swap_with_others(sent, filled, operation, idle)

    def _swap_on_gpu(
        self,
        outgoing: Sequence[Any],
        incoming: Sequence[Any],
        operation: str,
        idle: Callable[[], bool] | None,
    ) -> None:
        from paropt_hpc.comm.gpu import collectives

        collectives.swap(self.transport, outgoing, incoming, operation, idle)

    def _swap_with_others(
        self,
        outgoing: Sequence[NDArray[np.uint8]],
        incoming: Sequence[NDArray[np.uint8]],
        operation: str,
        idle: Callable[[], bool] | None,
    ) -> None:
        if self.size > 1:
            point_to_point.swap(self.transport, outgoing, incoming, operation, idle)

    @with_usage_hint
    def irecv(
        self, buffer: NDArray[Any], source: int | None = None, tag: int = 0
    ) -> ReceiveRequest:
        """Begin to receive a buffer from one rank; local.

        Parameters
        ----------
        buffer : ndarray, any shape and numeric dtype, contiguous, aligned, writable
            Has the size in bytes of the message. Undefined until the request is done.
        source : int, optional
            Another rank. Default: any rank.
        tag : int
            As in :meth:`isend`.

        Returns
        -------
        ReceiveRequest
            Its ``wait`` has the communicator's timeout; afterwards ``source`` is the sender.
        """
        request = self._fast.irecv(buffer, source, tag)
        return request or point_to_point.irecv(self.transport, buffer, source, tag)

    def send(self, buffer: NDArray[Any], dest: int, tag: int = 0) -> None:
        """Send a buffer to one rank, as :meth:`isend`, and wait until it may be used again.

        Parameters
        ----------
        buffer, dest, tag
            As for :meth:`isend`.
        """
        if self._fast.send(buffer, dest, tag) is None:
            request = self.isend(buffer, dest, tag)
            with self.transport.guard:  # nothing else would tell when the buffer is free
                request.wait()

    @with_usage_hint
    def recv(self, buffer: NDArray[Any], source: int | None = None, tag: int = 0) -> int:
        """Receive a buffer from one rank, as :meth:`irecv`, and wait; return the sender.

        Parameters
        ----------
        buffer, source, tag
            As for :meth:`irecv`.
        """
        sender: int | None = self._fast.recv(buffer, source, tag)
        if sender is None:
            return point_to_point.recv(self.transport, buffer, source, tag)
        return sender

    def allgather_bytes(
        self, payload: NDArray[np.uint8], lengths: NDArray[np.int64] | None = None
    ) -> list[NDArray[np.uint8]]:
        """Gather the messages of all ranks, which may differ in length, on every rank.

        Parameters
        ----------
        payload : ndarray, shape (n,), uint8, contiguous
            This rank's message; n may be 0 and differ between ranks.
        lengths : ndarray, shape (size,), int64, optional
            The lengths of all messages, if every rank knows them. They are then not exchanged, and
            the messages go through shared memory if all ranks are on one node.

        Returns
        -------
        list of ndarray, uint8
            The messages in the order of the ranks; with one rank, `payload` itself. They may be
            passed on. With `lengths`, the next such call may overwrite them.
        """
        views: list[NDArray[np.uint8]] = self._fast.allgather_bytes(payload, lengths)
        if views:
            return views
        transport = self.transport
        start = transport.begin()
        own = as_message("payload", payload)
        if lengths is not None and (len(lengths) != self.size or lengths[self.rank] != own.size):
            raise ValueError(
                f"lengths must have one entry for each of {self.size} ranks, and {own.size} for "
                f"rank {self.rank}, got {lengths}"
            )
        if self.size == 1:
            transport.finish("allgather_bytes", start, 0, 0)
            return [own]
        known = None if lengths is None else np.array(lengths, np.int64)
        with transport.collective("allgather_bytes"):
            views = transport.entries.allgather_bytes(own, known)
        others, (counted, rounds) = self.size - 1, (8, 2) if lengths is None else (0, 1)
        sent, received = others * (counted + own.size), sum(map(len, views)) - own.size
        transport.finish("allgather_bytes", start, sent, others * counted + received, rounds=rounds)
        return views

    def alltoall_bytes(self, payloads: Sequence[NDArray[np.uint8]]) -> list[NDArray[np.uint8]]:
        """Send a different message to every rank, and receive one from each.

        Parameters
        ----------
        payloads : sequence of ndarray, uint8, contiguous
            One for each rank, this one included; of any length, 0 included.

        Returns
        -------
        list of ndarray, uint8
            The messages for this rank, in the order of their senders. They may be passed on.
        """
        return self._fast.alltoall_bytes(payloads) or self._alltoall_bytes(payloads)

    def _alltoall_bytes(self, payloads: Sequence[NDArray[np.uint8]]) -> list[NDArray[np.uint8]]:
        transport = self.transport
        start = transport.begin()
        own = [as_message("payloads", payload) for payload in payloads]
        if len(own) != self.size:
            raise ValueError(f"payloads must have one message for each of {self.size} ranks")
        with transport.collective("alltoall_bytes"):
            arrived = transport.entries.alltoall_bytes(own) if self.size > 1 else own
        sent, received = (
            sum(view.size + 8 for rank, view in enumerate(views) if rank != self.rank)
            for views in (own, arrived)
        )
        transport.finish("alltoall_bytes", start, sent, received, rounds=2)
        return arrived

    def gather_texts(self, text: str) -> list[str]:
        """Gather one text from every rank on all ranks, in the order of the ranks."""
        messages = self.allgather_bytes(np.frombuffer(text.encode(), np.uint8))
        return [message.tobytes().decode() for message in messages]

    @contextmanager
    def raise_on_all_ranks(self) -> Iterator[None]:
        """Run a block on every rank; if it fails on one, raise on all at its end.

        The block must not contain another collective: a rank that fails before it would leave the
        others waiting there. The cost is an all-reduce of one number.

        Raises
        ------
        Exception
            The exception of this rank, if all ranks failed with the same type and text. Otherwise
            that of the lowest rank that failed, its text prefixed by ``rank 3:``. Its type is kept
            if it is a builtin or of this package, else it is the nearest such base class. A
            ``KeyboardInterrupt`` or ``SystemExit`` is raised at once on its own rank only.
        """
        transport = self.transport
        transport.begin()
        error: Exception | None = None
        try:
            yield
        except Exception as caught:
            error = caught
        start = transport.begin()
        codes = None
        with transport.collective("raise_on_all_ranks"):
            if transport.on_any_rank(error is not None):
                codes = transport.gather_rows(np.array([remote_errors.fingerprint(error)]))[:, 0]
        transport.finish("raise_on_all_ranks", start, *2 * (8 * (self.size - 1),))
        if codes is not None:
            self._raise_agreed(error, codes)

    def neighbor_exchange_bytes(
        self, payload: NDArray[np.uint8], topology: Topology | PushTopology, step: int = 0
    ) -> list[NeighborMessage]:
        """Send one message to all neighbors and return theirs, which may differ in length.

        Collective: every rank passes the same topology and step. The caller applies the weights;
        that of its own message is ``topology.neighbors(self.rank, step).own_weight``.

        Parameters
        ----------
        payload : ndarray, shape (n,), uint8, contiguous
            This rank's message; n may be 0 and differ between ranks. If it is on a GPU, the
            messages returned are too.
        topology : Topology or PushTopology
            The neighbors of each rank and their weights, for as many ranks as there are here.
        step : int
            As in :meth:`neighbor_exchange`.

        Returns
        -------
        list of NeighborMessage
            In the order of the ranks. The payloads may be passed on.
        """
        self.transport.exchanges += 1
        if step >= 0 and neighbor_exchange.is_periodic(topology):
            known = self._neighborhoods.get((topology, step % topology.period))
            arrived: list[NeighborMessage] | None
            arrived = known and self._fast.neighbor_exchange_bytes(payload, known, NeighborMessage)
            if arrived is not None:
                return arrived
        step = as_int(step)
        on_host = partial(neighbor_exchange.swap, self.transport, topology=topology, step=step)
        if device.is_device(payload):
            from paropt_hpc.comm.gpu import collectives

            return collectives.neighbor_exchange_bytes(
                self.transport,
                payload,
                lambda: topology.neighbors(self.rank, step).targets,
                on_host,
            )
        return on_host(payload)

    def _raise_agreed(self, error: Exception | None, codes: NDArray[Any]) -> NoReturn:
        if error is not None and (codes == codes[0]).all():
            raise on_every_rank(error)
        lowest = int(np.flatnonzero(codes)[0])
        described = None
        if error is not None and self.rank == lowest:
            described = remote_errors.describe(error, lowest)
        kind, text = self.transport.mpi.bcast(described, root=lowest)
        raise on_every_rank(remote_errors.rebuild(kind, text)) from error
