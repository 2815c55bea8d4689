"""How messages travel: on a thread, over a communicator that the user's collectives do not use."""

import atexit
import functools
import logging
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch.distributed as dist

from paropt_hpc.comm import Communicator, SerialCommunicator
from paropt_hpc.comm.core.polling import Background
from paropt_hpc.torch.backend import work
from paropt_hpc.torch.backend.creation import interrupt_at_exit
from paropt_hpc.torch.gloo import GlooCommunicator

_log = logging.getLogger(__name__)

_NOTICE_SECONDS = 60.0
_YIELD_SECONDS = 0.002
_EXIT_SECONDS = 10.0  # for the last transfer, whose result this rank does not need


class CommThread:
    """Runs the transfers among some ranks in the background, in the order in which they start."""

    def __init__(
        self, comm: Communicator, operation: str = "PeriodicSync", poll_seconds: float = 0.005
    ) -> None:
        self.comm, self.rank, self.size = comm, comm.rank, comm.size
        self._operation, self._idle = operation, Background(poll_seconds, comm.transport.module)
        without_mpi = isinstance(comm, GlooCommunicator | SerialCommunicator)
        self._threaded = without_mpi or _mpi_allows_threads()
        self._sequence = work.Sequence(
            work.Threads.SPARE_CORE if self._threaded else work.Threads.NONE
        )
        self._waiters: set[object] = set()
        self._lock = threading.Lock()
        self._last = self._sequence.start(lambda: None, None)
        atexit.register(self._leave)  # runs before the sequence waits for its thread
        if not without_mpi:
            _before_finalize(shared.close_links)

    def start(self, transfer: Callable[[], None]) -> work.Work:
        """Start a function that calls `swap`."""
        self._last = self._sequence.start(transfer, None)
        return self._last

    def start_at_once(self, transfer: Callable[[], None]) -> None:
        """Start it, and leave the core to a free thread until that waits for the link.

        Linux would make the thread wait for the end of the training's time slice, which takes as
        long as a short message.
        """

        def then_rest() -> None:
            try:
                transfer()
            finally:
                self._idle.resting.set()

        free = self._last.is_completed()
        self._idle.resting.clear()
        self.start(then_rest)
        if free and not self._idle.awaited.is_set():
            self._idle.resting.wait(_YIELD_SECONDS)

    def wait(self, transfer: work.Work | None = None) -> None:
        """Wait for a transfer. After waiting for the last, the default, `comm` is free for use."""
        transfer = self._last if transfer is None else transfer
        self.hurry(transfer, True)
        try:
            late = isinstance(transfer, work.Started) and not transfer.ends_within(_NOTICE_SECONDS)
            if late and self._operation == "PeriodicSync":
                _log.warning(
                    "PeriodicSync has waited a minute for other ranks; one that runs out of "
                    "batches must call sync.synchronize() before any other collective"
                )
            transfer.wait()
        finally:
            self.hurry(transfer, False)

    def hurry(self, waiter: object, waits: bool) -> None:
        """Say whether one of the link's users waits for its transfers, without waiting here."""
        with self._lock:
            self._waiters = self._waiters | {waiter} if waits else self._waiters - {waiter}
            self._idle.set(bool(self._waiters))

    def swap(self, outgoing: Sequence[Any], incoming: Sequence[Any]) -> None:
        """Send bytes to each rank, and fill a buffer of the right size from each; collective."""
        if isinstance(self.comm, GlooCommunicator):  # it never calls `_idle`
            self._idle.resting.set()
        self.comm.swap(
            outgoing, incoming, self._operation, idle=self._idle if self._threaded else None
        )

    def close(self) -> None:
        """End the thread; local."""
        atexit.unregister(self._leave)
        self._leave()
        self._sequence.stop()

    def _leave(self) -> None:
        """Keep a transfer that other ranks never join from holding up the end of the script."""
        self.hurry(self, True)
        last = self._last if isinstance(self.comm, GlooCommunicator) else None
        if isinstance(last, work.Started) and not last.ends_within(_EXIT_SECONDS):
            self.comm.interrupt("its script has ended before the others")


@functools.cache
def _before_finalize(call: Callable[[], None]) -> None:
    """If the script finalizes MPI itself, call this first, as MPI does for such attributes."""
    from mpi4py import MPI

    MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=lambda *_: call()), None)


@functools.cache
def _mpi_allows_threads() -> bool:
    from mpi4py import MPI

    allows = bool(MPI.Query_thread() >= MPI.THREAD_MULTIPLE)
    if not allows and MPI.COMM_WORLD.Get_rank() == 0:
        _log.warning(
            "MPI was started without MPI_THREAD_MULTIPLE, so messages cannot travel while a step "
            "computes; leave mpi4py's thread_level at its default, or use a library that has it"
        )
    return allows


class _Shared:
    """Communicators and threads for reuse: MPI has few, and a program may want many groups."""

    def __init__(self) -> None:
        self._world: weakref.ref[dist.ProcessGroup] | None = None
        self._comms: dict[object, Communicator] = {}
        self._links: dict[Communicator, CommThread] = {}

    def forget_destroyed(self) -> None:
        """Free those from before the last ``init_process_group``."""
        if self._world is None or self._world() is not dist.group.WORLD:
            self.close_links()
            while self._comms:
                self._comms.popitem()[1].release()
            self._world = weakref.ref(dist.group.WORLD) if dist.group.WORLD else None

    def close_links(self) -> None:
        """Finish their transfers, and end their threads."""
        while self._links:
            self._links.popitem()[1].close()

    def split(
        self,
        all_ranks: Communicator,
        colors: tuple[int, ...],
        keys: tuple[int, ...],
        purpose: str = "",
    ) -> Communicator:
        """Return the communicator of the ranks that have the color of this one, for a purpose."""
        if len(set(colors)) == len(colors):
            return SerialCommunicator()
        if (key := (all_ranks, colors, keys, purpose)) not in self._comms:
            self._comms[key] = all_ranks.split(colors[all_ranks.rank], keys[all_ranks.rank])
            interrupt_at_exit(self._comms[key])
        return self._comms[key]

    def link(self, comm: Communicator, *options: Any) -> CommThread:
        """Return the link over a result of `split`."""
        if comm not in self._links:
            self._links[comm] = CommThread(comm, *options)
        return self._links[comm]


shared = _Shared()
