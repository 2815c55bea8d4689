"""The native side of a communicator: its shared memory, its lanes, its progress thread.

A lane (``csrc/collectives/lane/lane.hpp``) has its own communicators and memory. The caller uses
one lane and the progress thread another, so that their reductions do not interfere.
"""

from __future__ import annotations

import atexit
import warnings
import weakref
from collections import deque
from collections.abc import Callable
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.core import native
from paropt_hpc.comm.core._duplex import UNLIMITED
from paropt_hpc.comm.network.emulated_link import EmulatedLink
from paropt_hpc.comm.network.layout import Layout, lay_out, ranks_text
from paropt_hpc.comm.network.pacing import PacedThread

if TYPE_CHECKING:
    from mpi4py import MPI

__all__ = [
    "OPERATIONS",
    "Lane",
    "LaneOptions",
    "Progress",
    "abandon",
    "abandoned",
    "drain",
    "warn_of_private_memory",
]

# Requests, buffers and lanes of failed collectives. They are kept, because MPI may still read and
# write them, even after the communicator is freed.
abandoned: list[Any] = []


def abandon(module: ModuleType, *things: Any) -> None:
    """Keep the arguments of a failed native collective if MPI still has messages of it."""
    if module.transfers_left():
        abandoned.extend(things)


_warned: list[str] = []

OPERATIONS = (
    "allreduce",
    "allgather",
    "reduce_scatter",
    "neighbor_exchange",
    "broadcast",
    "alltoall",
    "gather",
    "scatter",
    "barrier",
    "sparse_allreduce",
    "iallreduce",
    "allgather_bytes",
    "gather_scalars",
    "raise_on_all_ranks",
    "empty",
    "neighbor_exchange_bytes",
    "alltoall_bytes",
    "split",
    "free",
    "another collective",
)
"""Names of the operations in timeout texts; those with a native entry come first."""


class LaneOptions(NamedTuple):
    """The options of a lane; see :class:`paropt_hpc.comm.Communicator`."""

    segment_bytes: int
    max_count: int
    timeout: float
    node_size: int | None
    leaders: int
    link: EmulatedLink | None = None
    duplex_bytes: int = UNLIMITED  # see `paropt_hpc.comm.core._duplex`

    @property
    def piece_bytes(self) -> int:
        """Bytes of the longest message while others travel in the opposite direction."""
        return min(self.max_count, self.duplex_bytes)


class Lane:
    """Communicators and memory of one thread; creation is collective over `comm`.

    Long waits call `look` repeatedly, which may raise. It is None for the lane of the background
    thread; the caller that waits for this thread calls `look` itself.
    """

    def __init__(
        self,
        module: ModuleType,
        comm: MPI.Intracomm,
        options: LaneOptions,
        look: Callable[[], None] | None = None,
    ) -> None:
        self.comm = comm
        self.layout: Layout = lay_out(comm, options.node_size, options.leaders)
        self.group = self._share(module)
        self.native = module.Lane(
            comm.handle,
            self.layout.nodes,
            self.group,
            (options.segment_bytes, options.duplex_bytes, options.max_count),
            options.timeout,
            ranks_text(self.layout.elsewhere),
            look is None,
            look,
        )

    def _share(self, module: ModuleType) -> Any:
        """Share memory inside each node; None on all nodes if it fails on one."""
        group, fault, node = None, "", self.layout.node
        try:
            group = module.SharedGroup(node.handle, list(self.layout.members), list(OPERATIONS))
        except MemoryError as error:
            fault = str(error)
        return None if self._any_fault(fault) else group

    def empty(self, n: int, dtype: np.dtype[Any]) -> NDArray[Any]:
        """Return a vector of zeros in shared memory or, if that is too small, in private memory.

        Collective. Each rank frees its memory with the last view of its vector.
        """
        array, fault = None, ""
        try:
            array = self.group.allocate(n, dtype)
        except MemoryError as error:
            fault = str(error)
        self._any_fault(fault)
        return np.zeros(n, dtype) if array is None else array

    def _any_fault(self, fault: str) -> bool:
        """Return whether `fault` is set on any rank, and warn on rank 0; collective."""
        from mpi4py import MPI

        fault = self.comm.allreduce(fault, MPI.MAX)  # the empty text is the smallest
        if fault and self.comm.Get_rank() == 0:
            warn_of_private_memory(fault)
        return fault != ""

    def memory(self) -> int:
        """Return the bytes of memory allocated, without those of :meth:`empty`."""
        return int(self.native.memory()) + (0 if self.group is None else int(self.group.memory()))

    def free(self, *, failed: bool = False) -> None:
        """Free the communicators; collective. The memory is freed with this object.

        After a collective has `failed`, communicators with unfinished messages are kept.
        """
        if not failed or (len(self.layout.nodes) == 1 and not _keeps_all()):
            self.layout.free()


class Progress:
    """A lane and the background thread that uses it; creation is collective.

    Default for `thread`: the native progress thread.
    """

    def __init__(
        self,
        module: ModuleType,
        comm: MPI.Intracomm,
        options: LaneOptions,
        thread: PacedThread | None = None,
    ) -> None:
        self.lane = Lane(module, comm, options)
        self._module = module
        self._sends = False  # whether a reduction has sent messages, not only used shared memory
        self._thread = thread or module.ProgressThread()
        # Arrays that the thread may still use, kept even if the caller drops them. Created after
        # the thread, so that they are released after it.
        self._running: deque[tuple[Any, NDArray[Any], NDArray[Any]]] = deque()
        _working.add(self)

    def start(self, algorithm: str, buffer: NDArray[Any], out: NDArray[Any], op: str) -> Any:
        """Queue a reduction and return its job; the arrays are kept until it is done."""
        self._sends = self._sends or algorithm != "shared"
        job = self._thread.start(self.lane.native, algorithm, buffer, out, op)
        while self._running and self._running[0][0].done():
            ended = self._running.popleft()
            if ended[0].failed():
                abandon(self._module, ended)
        self._running.append((job, buffer, out))
        return job

    def free(self, *, failed: bool = False) -> None:
        """Finish all started reductions, then free the lane; collective.

        After a collective has `failed` they end with an error instead; see `Lane.free`.
        """
        if failed:
            self.cancel()
        self._thread.stop()
        self.lane.free(failed=failed)
        if not failed or not (self._sends or _keeps_all()):
            self.lane.comm.Free()
        _working.discard(self)

    def stop(self) -> None:
        """Finish all started reductions, and end the thread."""
        self._thread.stop()

    def cancel(self) -> None:
        """End all started reductions with an error, and end the thread; local."""
        self.lane.native.cancel()
        self.stop()
        abandon(self._module, *self._running)
        _working.discard(self)


_working: weakref.WeakSet[Progress] = weakref.WeakSet()


def drain() -> None:
    """Finish all background reductions of this process, before MPI is finalised; collective."""
    for progress in list(_working):
        progress.stop()


@atexit.register
def _cancel_all() -> None:
    """Cancel background reductions at exit, so that none waits for a rank that is gone."""
    for progress in list(_working):
        progress.cancel()


def _keeps_all() -> bool:
    """Return whether a communicator must not be freed after a collective on it has failed.

    Open MPI reuses its number, and aborts the process if a late message arrives for the new one.
    """
    return native.is_open_mpi()


def warn_of_private_memory(fault: str) -> None:
    """Warn, once per process, that private memory replaces shared memory."""
    if _warned:
        return
    _warned.append(fault)
    warnings.warn(
        f"{fault}; private memory and messages are used instead, with the same results but slower. "
        "Raise --shm-size of the container, or start all ranks of a node in one container",
        stacklevel=2,
    )
