"""Neighbour exchange: one step of gossip, for float buffers and for opaque bytes.

A :class:`~paropt_hpc.comm.topology.Topology` defines the neighbours and the weights. The native
module and the Python reference below send the same segments and add in the same order, so that
their results have the same bits.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._deprecation import CallableModule
from paropt_hpc.comm.allreduce.ring_allreduce import segment_length
from paropt_hpc.comm.core._array_order import in_c_order
from paropt_hpc.comm.core.buffers import FLOATS, as_bytes, as_numbers, grown, host_array
from paropt_hpc.comm.core.lanes import LaneOptions
from paropt_hpc.comm.core.transport import Transport
from paropt_hpc.comm.topology import Neighbors, PushTopology, Topology

if TYPE_CHECKING:
    from mpi4py import MPI

__all__ = ["NeighborMessage", "mix", "swap"]

_TAG = 7305
_BYTES_TAG = 7303
_MAX_WORKSPACE_BYTES = 8 * 1024 * 1024
_MAX_KEPT = 64  # neighborhoods; a program may draw a new topology in every step
_DTYPES = (*FLOATS, np.dtype(np.complex64), np.dtype(np.complex128))


class NeighborMessage(NamedTuple):
    """The message of one neighbor."""

    #: rank of the neighbour
    rank: int
    #: weight of its message in the mixing matrix
    weight: float
    #: bytes of the message, shape (n,), uint8; a view that the next exchange of bytes overwrites
    payload: NDArray[np.uint8]


@dataclass
class _Workspace:
    """Buffers that these functions reuse between calls on one communicator."""

    segments: NDArray[np.uint8] = field(default_factory=lambda: np.empty(0, dtype=np.uint8))
    payloads: list[NDArray[np.uint8]] = field(default_factory=list)  # one per source


class Neighborhoods(dict[tuple[object, int], Any]):
    """The native neighborhoods of this rank by topology and step of its period."""


def mix(
    transport: Transport,
    buffer: NDArray[Any],
    topology: Topology | PushTopology,
    step: int = 0,
    out: NDArray[Any] | None = None,
) -> NDArray[Any]:
    """Carry out :meth:`.Communicator.neighbor_exchange`."""
    start = transport.begin()
    given, result, store = in_c_order(buffer, out)
    source = as_numbers(given, writable=out is None, dtypes=_DTYPES)
    target = source if out is None else _checked_out(source, result)
    if source.dtype.kind == "c":
        source, target = (one.view(source.real.dtype) for one in (source, target))
    neighbors = _checked_neighbors(transport, topology, step)
    detail = f"{source.size} {source.dtype}, {topology.name}, step {step}"
    transport.check_same_call("neighbor_exchange", detail)
    if not neighbors.sources and not neighbors.targets:
        if target is not source:
            target[:] = source
    elif transport.lane is None:
        _mix_in_python(transport, source, target, neighbors, topology.max_degree(step))
    else:
        native = _neighborhood(transport, topology, step)
        transport.entries.neighbor_exchange(source, target, native)
    store()
    sent, received = (
        source.nbytes * len(ranks) for ranks in (neighbors.targets, neighbors.sources)
    )
    transport.finish("neighbor_exchange", start, sent, received)
    return buffer if out is None else out


def swap(
    transport: Transport,
    payload: NDArray[np.uint8],
    topology: Topology | PushTopology,
    step: int = 0,
) -> list[NeighborMessage]:
    """Carry out :meth:`.Communicator.neighbor_exchange_bytes`."""
    start = transport.begin()
    payload = host_array(payload, "payload")
    own = as_bytes(payload, "payload", writable=False)
    if payload.dtype != np.uint8 or payload.ndim != 1:
        raise TypeError(f"payload must be a vector of uint8, got {payload.ndim}-d {payload.dtype}")
    neighbors = _checked_neighbors(transport, topology, step)
    transport.check_same_call("neighbor_exchange_bytes", f"{topology.name}, step {step}")
    kept = transport.cached(_Workspace).payloads
    while len(kept) < len(neighbors.sources):
        kept.append(np.empty(0, dtype=np.uint8))
    sends = [
        request for target in neighbors.targets for request in _send_pieces(transport, own, target)
    ]
    messages = []
    for slot, (rank, weight) in enumerate(zip(neighbors.sources, neighbors.weights, strict=True)):
        kept[slot], length = _receive_pieces(transport, kept[slot], rank, sends)
        messages.append(NeighborMessage(rank, weight, kept[slot][:length]))
    transport.complete(sends, "neighbor_exchange_bytes")
    received = sum(message.payload.size for message in messages)
    transport.finish("neighbor_exchange_bytes", start, own.size * len(neighbors.targets), received)
    return messages


def _checked_out(flat: NDArray[Any], out: NDArray[Any]) -> NDArray[Any]:
    target = as_numbers(out, "out", dtypes=_DTYPES)
    if target.dtype != flat.dtype or target.size != flat.size:
        raise ValueError(
            f"out must have {flat.size} elements of {flat.dtype} like buffer, "
            f"got {target.size} of {target.dtype}"
        )
    same = target.ctypes.data == flat.ctypes.data
    if not same and np.may_share_memory(target, flat):
        raise ValueError("out must be buffer itself or not overlap it; pass a copy")
    return target


def _checked_neighbors(
    transport: Transport, topology: Topology | PushTopology, step: int
) -> Neighbors:
    if topology.size != transport.size:
        raise ValueError(
            f"topology must have {transport.size} ranks like the communicator, "
            f"got {topology.name} of {topology.size}"
        )
    return topology.neighbors(transport.rank, step)


def _segment_bytes(options: LaneOptions, degree: int) -> int:
    """Return the bytes per message, the same on all ranks; `degree` is the largest of all."""
    return min(options.segment_bytes, _MAX_WORKSPACE_BYTES // (2 * degree))


def _neighborhood(transport: Transport, topology: Topology | PushTopology, step: int) -> Any:
    assert transport.module is not None
    kept = transport.cached(Neighborhoods)
    # A subclass may choose its neighbors anew in each step.
    key = (topology, step % topology.period) if is_periodic(topology) else None
    if key is not None and key in kept:
        return kept[key]
    shared = 0
    if transport.in_memory and key is not None:
        edges = tuple(topology.neighbors(rank, step)[:2] for rank in range(transport.size))
        # Ranks count their exchanges through shared memory, so all must take part in each.
        shared = 1 + hash(edges) % 0xFFFF if all(map(any, edges)) else 0
    nbytes = _segment_bytes(transport.options, topology.max_degree(step))
    native = transport.module.Neighborhood(
        *topology.neighbors(transport.rank, step), nbytes, shared
    )
    if len(kept) == _MAX_KEPT:
        kept.clear()
    if key is not None:
        kept[key] = native
    return native


def is_periodic(topology: Topology | PushTopology) -> bool:
    """Return whether a topology is of our own classes, whose steps repeat."""
    return type(topology.topology if type(topology) is PushTopology else topology) is Topology


def _mix_in_python(
    transport: Transport,
    flat: NDArray[Any],
    target: NDArray[Any],
    neighbors: Neighbors,
    degree: int,
) -> None:
    options = transport.options
    limit = min(_segment_bytes(options, degree), options.duplex_bytes)
    segment = segment_length(flat.itemsize, limit, options.max_count)
    workspace = transport.cached(_Workspace)
    nbytes = 2 * len(neighbors.sources) * min(segment, flat.size) * flat.itemsize
    workspace.segments = grown(workspace.segments, nbytes)
    scratch = workspace.segments[:nbytes].view(flat.dtype)
    _reference(transport, flat, target, neighbors, segment, scratch)


def _reference(
    transport: Transport,
    flat: NDArray[Any],
    target: NDArray[Any],
    neighbors: Neighbors,
    segment: int,
    scratch: NDArray[Any],
) -> None:
    """Average in Python, in the same order as the native module."""
    from mpi4py import MPI

    status = MPI.Status()
    pieces = [slice(at, min(at + segment, flat.size)) for at in range(0, flat.size, segment)]
    rows = scratch.reshape(2, len(neighbors.sources), min(segment, flat.size))

    def start(item: int) -> list[MPI.Request]:
        if item == len(pieces):
            return []
        part = flat[pieces[item]]
        places = rows[item % 2, :, : part.size]
        receives = [
            transport.mpi.Irecv(place, source, _TAG)
            for place, source in zip(places, neighbors.sources, strict=True)
        ]
        return receives + [transport.mpi.Isend(part, rank, _TAG) for rank in neighbors.targets]

    requests = start(0)
    for item, piece in enumerate(pieces):
        following = start(item + 1)
        received = rows[item % 2, :, : piece.stop - piece.start]
        for number, request in enumerate(requests):
            transport.wait("neighbor_exchange", request, status, [*requests, *following])
            if number < len(received):
                _check_length(status.Get_count() // flat.itemsize, received)
        _add_up(flat[piece], target[piece], neighbors, received)
        requests = following


def _check_length(count: int, received: NDArray[Any]) -> None:
    if count != received.shape[1]:
        raise RuntimeError(
            f"neighbour exchange: a segment of {count} elements arrived where "
            f"{received.shape[1]} were expected; all ranks must pass the same size, dtype, "
            "segment_bytes and max_count"
        )


def _add_up(
    own: NDArray[Any], target: NDArray[Any], neighbors: Neighbors, received: NDArray[Any]
) -> None:
    # The caller may have turned NumPy's warnings into errors, but no rank may stop half way.
    with np.errstate(all="ignore"):
        np.multiply(own, own.dtype.type(neighbors.own_weight), out=target)
        for row, weight in zip(received, neighbors.weights, strict=True):
            row *= own.dtype.type(weight)
            target += row


def _send_pieces(transport: Transport, own: NDArray[np.uint8], rank: int) -> list[MPI.Request]:
    """Send a message in pieces of `piece_bytes`; the last one is shorter, possibly empty.

    The receiver thus detects the end without a separate message for the length.
    """
    step = transport.options.piece_bytes
    return [
        transport.mpi.Isend(own[begin : begin + step], rank, _BYTES_TAG)
        for begin in range(0, own.size + 1, step)
    ]


class _Probe:
    """A matched probe for a message from one rank, tested like a request."""

    def __init__(self, transport: Transport, rank: int) -> None:
        from mpi4py import MPI

        self._comm, self._rank = transport.mpi, rank
        self.status = MPI.Status()
        self.message: MPI.Message | None = None

    def Test(self) -> bool:
        if self.message is None:
            self.message = self._comm.Improbe(self._rank, _BYTES_TAG, self.status)
        return self.message is not None


def _receive_pieces(
    transport: Transport, kept: NDArray[np.uint8], rank: int, sends: Sequence[MPI.Request]
) -> tuple[NDArray[np.uint8], int]:
    """Receive the pieces into `kept`, or into a longer copy if needed; return it and the length.

    `sends` are the open requests of this rank, see `Transport.complete`.
    """
    length, count = 0, transport.options.piece_bytes
    while count == transport.options.piece_bytes:
        probe = _Probe(transport, rank)
        transport.complete([probe], "neighbor_exchange_bytes", sends)
        assert probe.message is not None
        count = probe.status.Get_count()
        larger = grown(kept, length + count)
        if larger is not kept:
            larger[:length] = kept[:length]
            kept = larger
        request = probe.message.Irecv(kept[length : length + count])
        transport.complete([request], "neighbor_exchange_bytes", sends)
        length += count
    return kept, length


sys.modules[__name__].__class__ = CallableModule  # `comm.neighbor_exchange` was a function
