"""Dense sums of device memory on any route, in the order of their counterparts on the host."""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from paropt_hpc.comm.allreduce.ring_allreduce import chunk_begin, schedule
from paropt_hpc.comm.core.transport import Transport
from paropt_hpc.comm.gpu._device_transport import connect
from paropt_hpc.comm.topology import Neighbors
from paropt_hpc.kernels import device, quantize
from paropt_hpc.kernels.device import DeviceArray
from paropt_hpc.kernels.memory import memory_of
from paropt_hpc.kernels.reduce import add

SEGMENT_BYTES = 64 << 20
"""The most that a rank receives for sums in one round. It bounds the scratch memory."""


def ring(transport: Transport, array: Any, op: str) -> None:
    """Sum or average floats in place, bitwise as `ring_allreduce`; of 16 bits, only average."""
    flat, rank, size = device.vector(array), transport.rank, transport.size
    route, right, left = connect(transport, flat), (rank + 1) % size, (rank - 1) % size
    chunks = [
        flat[a:b] for a, b in pairwise(chunk_begin(flat.size, size, c) for c in range(size + 1))
    ]
    if flat.dtype.itemsize == 2:
        for parts in _rounds(chunks):
            _narrow_mean(transport, parts)
    else:
        segment = min(chunks[0].size, SEGMENT_BYTES // flat.dtype.itemsize)
        (room,) = _rows(transport, flat[:segment], 1, flat)
        for item in schedule(flat.size, rank, size, segment, lag=1):
            own: Any = flat[item.incoming]
            route.exchange("allreduce", [(right, flat[item.outgoing])], [(left, room[: own.size])])
            if own.size:
                add(own, room[: own.size])
        if op == "mean" and chunks[rank].size:
            device.divide(chunks[rank], size)
    for step in range(size - 1):
        outgoing, incoming = chunks[rank - step], chunks[rank - step - 1]
        route.exchange("allreduce", [(right, outgoing)], [(left, incoming)])


def _narrow_mean(transport: Transport, parts: Sequence[DeviceArray]) -> None:
    """Replace this rank's part by its mean, which is summed in float32 and rounded once."""
    rank, size, own = transport.rank, transport.size, parts[transport.rank]
    rows = [row.view(np.uint8) for row in _scatter(transport, range(size), parts, "allreduce")]
    if not own.size:
        return
    wide = connect(transport, own).scratch("wide", [4 * own.size] * 2, own)
    total: Any = wide[0].view(np.float32)
    term: Any = wide[1].view(np.float32)
    rounded: Any = rows[rank]
    quantize.decode(rows[rank], own.dtype.name, own.size, out=total)
    for step in range(1, size):
        add(total, quantize.decode(rows[rank - step], own.dtype.name, own.size, out=term))
    device.divide(total, size)
    quantize.encode(total, own.dtype.name, out=rounded)
    device.begin_copy(device.view(rounded), device.view(own))


def reduce_in_node(transport: Transport, vector: Any, shares: Sequence[slice]) -> None:
    """Replace this rank's share by its sum over the node, in the order of the ranks."""
    flat, ranks = device.vector(vector), transport.node_ranks
    for parts in _rounds([flat[share] for share in shares]):
        total, *others = _scatter(transport, ranks, parts, "swap")
        if total.size:
            for row in others:
                add(total, row)
            # This waits, since the next call may use the scratch memory on another stream.
            device.copy(device.view(total), device.view(parts[ranks.index(transport.rank)]))


def gather_in_node(transport: Transport, vector: Any, shares: Sequence[slice]) -> None:
    """Give every rank of the node the shares of all."""
    flat = device.vector(vector)
    for parts in _rounds([flat[share] for share in shares]):
        others = dict(zip(transport.node_ranks, parts, strict=True))
        own = others.pop(transport.rank)
        connect(transport, flat).exchange(
            "swap", [(rank, own) for rank in others], [*others.items()]
        )


def mix(transport: Transport, source: Any, target: Any, neighbors: Neighbors, degree: int) -> None:
    """Write the weighted sum over the neighbors, of which no rank has more than `degree`."""
    source, target = device.vector(source), device.vector(target)
    step = max(1, SEGMENT_BYTES // (max(1, degree) * source.dtype.itemsize))
    for start in range(0, source.size, step):
        own, out = source[start : start + step], target[start : start + step]
        rows = _rows(transport, own, len(neighbors.sources), own)
        sends = [(rank, own) for rank in neighbors.targets]
        receives = list(zip(neighbors.sources, rows, strict=True))
        connect(transport, own).exchange("neighbor_exchange", sends, receives)
        kernels = memory_of(own).kernels()
        kernels.weighted_sum(out, own, neighbors.own_weight, rows, list(neighbors.weights))
    device.synchronize(device.view(target))


def _rounds(parts: Sequence[DeviceArray]) -> Iterator[list[DeviceArray]]:
    """Yield the first segment of each part, then the second, and so on."""
    step = max(1, SEGMENT_BYTES // (len(parts) * parts[0].dtype.itemsize))
    for start in range(0, max(part.size for part in parts), step):
        yield [part[start : start + step] for part in parts]


def _scatter(
    transport: Transport, ranks: Sequence[int], parts: Sequence[DeviceArray], operation: str
) -> list[Any]:
    """Send each rank its part, and return this rank's part from each, in scratch memory."""
    place, near = ranks.index(transport.rank), max(parts, key=len)
    rows = _rows(transport, parts[place], len(ranks), near)
    if parts[place].size:
        device.begin_copy(device.view(parts[place]), device.view(rows[place]))
    others = [*range(place + 1, len(ranks)), *range(place)]
    sends, receives = ([(ranks[other], way[other]) for other in others] for way in (parts, rows))
    connect(transport, near).exchange(operation, sends, receives)
    return rows


def _rows(transport: Transport, like: DeviceArray, count: int, near: DeviceArray) -> list[Any]:
    buffers = connect(transport, near).scratch(
        "sums", [like.size * like.dtype.itemsize] * count, near
    )
    return [buffer.view(like.dtype) for buffer in buffers]
