"""How messages travel: on a thread, over a communicator that the user's collectives do not use."""

import atexit
import logging
import threading
from collections.abc import Callable, Sequence

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.torch import work
from paropt_hpc.torch.gloo import GlooCommunicator
from paropt_hpc.torch.periodic_sync.passes import Bytes

_log = logging.getLogger(__name__)

# MPI moves bytes only while it is called, over TCP some kilobytes each time.
_POLLS, _POLL_SECONDS = 16, 0.005
_PATIENCE_SECONDS = 60.0
_EXIT_SECONDS = 10.0  # for the last transfer, whose result this rank does not need


class Link:
    """Runs the transfers among some ranks in the background, in the order in which they start."""

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        self._threaded = isinstance(comm, GlooCommunicator) or _mpi_allows_threads()
        self._sequence = work.Sequence(
            work.Threads.SPARE_CORE if self._threaded else work.Threads.NONE
        )
        self._awaited = threading.Event()
        self._last = self._sequence.start(lambda: None, None)
        atexit.register(self._leave)  # runs before the sequence waits for its thread

    def start(self, transfer: Callable[[], None]) -> work.Work:
        """Start a function that calls `swap`."""
        self._last = self._sequence.start(transfer, None)
        return self._last

    def wait(self, transfer: work.Work | None = None) -> None:
        """Wait for a transfer. After waiting for the last, the default, `comm` is free for use."""
        transfer = self._last if transfer is None else transfer
        self._awaited.set()
        try:
            if isinstance(transfer, work.Started) and not transfer.ends_within(_PATIENCE_SECONDS):
                _log.warning(
                    "PeriodicSync has waited a minute for other ranks; one that runs out of "
                    "batches must call sync.synchronize() before any other collective"
                )
            transfer.wait()
        finally:
            self._awaited.clear()

    def swap(self, outgoing: Sequence[Bytes], sizes: Sequence[int]) -> list[Bytes]:
        """Send a message to each rank, and return one of a known size from each; collective."""
        comm = self.comm
        incoming = [np.empty(size, np.uint8) for size in sizes]
        if isinstance(comm, GlooCommunicator):  # gloo moves bytes on a thread of its own
            comm.swap(outgoing, incoming, "PeriodicSync")
            return incoming
        incoming[comm.rank] = outgoing[comm.rank]
        others = [(comm.rank + shift) % comm.size for shift in range(1, comm.size)]
        requests = [comm.irecv(incoming[rank], rank) for rank in others]
        for request in [*requests, *(comm.isend(outgoing[rank], rank) for rank in others)]:
            # The core belongs to the training, and no timeout runs, until the result is needed.
            while self._threaded and not any(request.done() for _ in range(_POLLS)):
                if self._awaited.wait(_POLL_SECONDS):
                    break
            request.wait()
        return incoming

    def close(self) -> None:
        """End the thread; local."""
        atexit.unregister(self._leave)
        self._leave()
        self._sequence.stop()

    def _leave(self) -> None:
        """Keep a transfer that other ranks never join from holding up the end of the script."""
        self._awaited.set()
        last = self._last if isinstance(self.comm, GlooCommunicator) else None
        if isinstance(last, work.Started) and not last.ends_within(_EXIT_SECONDS):
            self.comm.interrupt("its script has ended before the others")


def _mpi_allows_threads() -> bool:
    from mpi4py import MPI

    return MPI.Query_thread() >= MPI.THREAD_MULTIPLE
