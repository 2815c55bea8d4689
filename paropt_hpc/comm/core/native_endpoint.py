"""Makes the native endpoint of a communicator, with its shared memory and its two lanes.

A lane (``csrc/collectives/lane/lane.hpp``) has its own tags and memory. Blocking collectives use
one and `iallreduce` the other, so that they do not interfere.
"""

from __future__ import annotations

import atexit
import warnings
import weakref
from collections.abc import Callable, Collection
from functools import cache
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.core import native
from paropt_hpc.comm.core.buffers import host_array
from paropt_hpc.comm.core.message_sizes import UNLIMITED, fragment_bytes
from paropt_hpc.comm.core.request import ReceiveRequest, Request
from paropt_hpc.comm.core.tags import Tag, last_tag
from paropt_hpc.comm.core.threads import thread_limits
from paropt_hpc.comm.core.zero_skipping import min_segment, skipping_rule
from paropt_hpc.comm.gpu_context import find_driver
from paropt_hpc.comm.network.emulated_link import EmulatedLink
from paropt_hpc.comm.network.node_layout import Layout
from paropt_hpc.comm.network.traffic import Traffic
from paropt_hpc.kernels import device

if TYPE_CHECKING:
    from mpi4py import MPI


# Requests, buffers and lanes of failed collectives. They are kept, because MPI may still read and
# write them, even after the communicator is freed.
abandoned: list[Any] = []

_endpoints: weakref.WeakSet[Any] = weakref.WeakSet()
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
    "alltoall_bytes",
    "neighbor_exchange_bytes",
    "send",
    "recv",
    "swap",
    "gather_scalars",
    "raise_on_all_ranks",
    "empty",
    "split",
    "free",
    "another collective",
)
"""Names of the operations; the first are those of ``csrc/bindings/mpi_endpoint.hpp``."""

# The seconds waited, the bytes sent, the seconds in the timed operations, and the calls.
Sums = tuple[float, int, float, int]


class LaneOptions(NamedTuple):
    """The options of a lane; see :class:`paropt_hpc.comm.Communicator`."""

    segment_bytes: int
    max_count: int
    timeout: float
    node_size: int | None
    leaders: int
    link: EmulatedLink | None = None
    duplex_bytes: int = UNLIMITED  # see `paropt_hpc.comm.core.message_sizes`

    @property
    def piece_bytes(self) -> int:
        """Bytes of the longest message while others travel in the opposite direction."""
        return min(self.max_count, self.duplex_bytes)


class Hooks(NamedTuple):
    """What the native endpoint needs from Python."""

    owner: weakref.ref[Any]  # the transport; Python cannot collect a cycle through native code
    as_array: Callable[[object], object]
    warn: Callable[[str], None]
    request: type
    receive_request: type
    mpi_ops: tuple[object, ...]  # in the order of the native operations
    tags: tuple[int, int]  # the first and the last of the user's messages
    swap_tag: int = Tag.SWAP
    unused_tag: int = Tag.UNUSED


class Lane:
    """The lane of blocking collectives, and the `endpoint` around it; creation is collective."""

    def __init__(self, module: ModuleType, comm: MPI.Intracomm, layout: Layout, owner: Any) -> None:
        self._comm, self._layout, options = comm, layout, owner.options
        node = layout.node.handle, layout.members
        limits = options.segment_bytes, options.duplex_bytes, options.max_count
        threads = thread_limits(module, layout.size)
        find_driver(module)
        fragment = fragment_bytes(comm) if len(layout.nodes) > 1 else 0
        self.skipping = skipping_rule(is_emulated=options.link is not None)
        self.min_packed = min_segment(self.skipping, max(map(len, layout.nodes)))

        def lane(tag: Tag, group: Any) -> Any:
            tags = tag, Tag.BARRIER, Tag.NEIGHBORS, Tag.NEIGHBOR_BYTES
            made = module.Lane(comm.handle, layout.nodes, group, limits, tags)
            made.skip_zeros(self.skipping, self.min_packed)
            made.cut_segments(fragment)
            return made

        self.group = self._in_all_nodes(lambda: module.SharedGroup(*node, False, threads))
        self.native = lane(Tag.COLLECTIVE, self.group)
        board = module.WaitTable(*node, comm.Get_size(), OPERATIONS)
        # The first `iallreduce` could not make it without waiting for the other ranks.
        alone = module.ThreadLimits(1, any_size=False)  # as the progress thread is
        second = self.group and self._in_all_nodes(lambda: module.SharedGroup(*node, True, alone))
        hooks = Hooks(weakref.ref(owner), _as_array, warn_of_private_memory, *_constants(module))
        self.background = lane(Tag.IALLREDUCE, second)
        self.endpoint = module.Endpoint(self.native, self.background, board, hooks)
        _endpoints.add(self.endpoint)

    def empty(self, n: int, dtype: np.dtype[Any]) -> NDArray[Any]:
        """Return a vector of zeros in shared memory or, if that is too small, in private memory.

        Collective. Each rank frees its memory with the last view of its vector.
        """
        array = self._in_all_nodes(lambda: self.group.allocate(n, dtype))
        return np.zeros(n, dtype) if array is None else array

    def _in_all_nodes(self, share: Callable[[], Any]) -> Any:
        """Share memory inside each node; if one cannot, warn on rank 0 and return None on all."""
        shared, fault = None, ""
        try:
            shared = share()
        except MemoryError as error:
            fault = str(error)
        self._comm.Allgather(np.array(fault != ""), flags := np.empty(self._comm.Get_size(), bool))
        failed = flags.any()
        if failed and (faults := self._comm.gather(fault)):
            warn_of_private_memory(max(faults))
        return None if failed else shared

    def free(self, *, failed: bool = False) -> None:
        """Free the node's communicator; collective. The memory is freed with this object."""
        # Open MPI reuses its number, and aborts if a late message arrives for the new one.
        if not failed or (len(self._layout.nodes) == 1 and not native.is_open_mpi()):
            self._layout.free()


@cache
def _constants(module: ModuleType) -> tuple[type, type, tuple[object, ...], tuple[int, int]]:
    from mpi4py import MPI

    def natively(kind: type) -> type:
        # What the methods of `kind` read, if they are called as in `map(Request.wait, requests)`.
        parts = {"_done": module.Request.done, "_wait": module.Request.wait}
        parts |= {"_message": property(lambda self: self), "__doc__": kind.__doc__}
        return type(kind.__name__, (module.Request, kind), parts)

    bitwise, logical = (MPI.BAND, MPI.BOR, MPI.BXOR), (MPI.LAND, MPI.LOR, MPI.LXOR)
    ops = MPI.SUM, "mean", MPI.MIN, MPI.MAX, MPI.PROD, *bitwise, *logical
    return natively(Request), natively(ReceiveRequest), ops, (Tag.FIRST_USER, last_tag())


def _as_array(given: object) -> object:
    on_host = getattr(given, "is_cpu", False) or not device.is_device(given)
    return host_array(given, "buffer") if on_host else None


def drain(*, cancel: bool = False) -> None:
    """Finish all background reductions of this process, before MPI is finalised; collective."""
    for endpoint in list(_endpoints):
        endpoint.stop(cancel)


atexit.register(drain, cancel=True)  # none may wait for a rank that is gone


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


class Totals:
    """Adds the native counters, without taking them, to sums that it keeps of Python's."""

    def __init__(self, timed: Collection[str]) -> None:
        self._timed = timed
        self._mask = sum(1 << code for code, name in enumerate(OPERATIONS) if name in timed)
        self._sums: Sums = 0.0, 0, 0.0, 0
        self._changes = -1  # of the traffic, when it had these sums

    def of(self, transport: Any) -> Sums:
        """Return those of a `Transport`, which must be the same in all calls."""
        traffic = transport.recorded
        if traffic.revision != self._changes:
            self._changes = traffic.revision
            self._sums = self._summed(traffic)
        waiting, sent, seconds, calls = transport.endpoint.untaken_traffic(self._mask)
        sums = self._sums
        return waiting + sums[0], sent + sums[1], seconds + sums[2], calls + sums[3]

    def _summed(self, traffic: Traffic) -> Sums:
        waiting = seconds = 0.0
        sent = calls = 0
        # Its properties would make a call for each counter, and another thread may add one.
        for name, counter in traffic.operations.copy().items():
            waiting += counter.waiting
            sent += counter.bytes_sent
            calls += counter.calls
            if name in self._timed:
                seconds += counter.seconds
        return waiting, sent, seconds, calls
