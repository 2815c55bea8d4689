"""Dense sums of device memory on any route, in the order of their counterparts on the host.

A sum follows a plan: a list of stages, which depends only on sizes. Each stage is one batch of
transfers, and then kernels that add what has arrived.
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.comm.allreduce.ring_allreduce import chunk_begin, ring_volume
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.gpu.nccl import Nccl
from paropt_hpc.comm.gpu.route_choice import connect
from paropt_hpc.comm.gpu.routes import ALIGNMENT, Route, aligned, bytes_of
from paropt_hpc.comm.topology import Neighbors
from paropt_hpc.kernels import device
from paropt_hpc.kernels.device import DeviceArray
from paropt_hpc.kernels.gpu import module as kernels

SEGMENT_BYTES = 64 << 20
"""The most that a rank receives for sums in one round. It bounds the scratch memory."""

_MIN_RING_BYTES = 1 << 20  # below that, the ring's many steps cost more than the links' load
_MAX_LINK_LOAD = 1.5  # over that of the ring
_MAX_DIRECT_RANKS = 32  # NCCL keeps buffers for each peer, and the ring has only two

_Parts = list[range]  # bytes of a vector, for each rank
_Order = tuple[int, int]  # the first term of a sum, and the step to the next


class _Sum(NamedTuple):
    """The arguments of the kernel ``sum_rows``, with offsets in place of addresses."""

    at: int
    nbytes: int
    rows_at: int
    terms: tuple[int, int, int, int, int]  # stride, count, own, first, step
    divisor: int


class _Stage(NamedTuple):
    """Bytes to send from the vector, and to receive: into it, or with `sums` into scratch."""

    sends: list[tuple[int, slice]]
    receives: list[tuple[int, slice]]
    sums: list[_Sum] | None = None


class _Plan:
    def __init__(self, stages: Iterator[_Stage]) -> None:
        self._stages = list(stages)
        rows = (row for one in self._stages if one.sums for _, row in one.receives)
        self._room = max((row.stop for row in rows), default=0)

    def run(self, route: Route, operation: str, vector: DeviceArray) -> None:
        whole, (rows,) = bytes_of(vector), route.scratch("sums", [self._room], vector)
        for sends, receives, sums in self._stages:
            target = whole if sums is None else rows
            outgoing = [(rank, whole[part]) for rank, part in sends]
            route.begin(operation, outgoing, [(rank, target[to]) for rank, to in receives])
            for at, nbytes, rows_at, terms, divisor in sums or ():
                own = whole[at : at + nbytes].view(vector.dtype)
                kernels.sum_rows(own, rows[rows_at:], terms, divisor)


class Allreduce:
    """The sum or the mean of floats in place, bitwise as `ring_allreduce`; of 16 bits, the mean.

    With `by_nccl` it is NCCL's own, of one vector for each of the `forms`: sizes and dtypes.
    It then also sums a single vector of 16 bits, which it sends and adds as float32.

    All ranks must have the same `call`. `volume` are the bytes that this rank sends and receives.
    """

    def __init__(
        self,
        transport: Transport,
        route: Route,
        forms: Sequence[tuple[int, np.dtype[Any]]],
        op: str,
        *,
        by_nccl: bool,
    ) -> None:
        rank, size, (n, dtype) = transport.rank, transport.size, forms[0]
        self._route, self._op, self._plan = route, op, None
        self.call = f"the {op} of " + " and ".join(f"{n} {dtype.name}" for n, dtype in forms)
        self._widens = by_nccl and op == "sum" and dtype.itemsize == 2
        volumes = [ring_volume(n, dtype.itemsize, rank, size) for n, dtype in forms]
        self.volume = sum(sent for sent, _ in volumes), sum(got for _, got in volumes)
        if by_nccl:
            self.call += " by ncclAllReduce"
        else:
            is_long = n * dtype.itemsize >= _MIN_RING_BYTES
            by_ring = is_long and _link_load(transport.nodes, size) > _MAX_LINK_LOAD
            by_ring |= size > _MAX_DIRECT_RANKS
            divisor = size if op == "mean" else 1
            self._plan = _allreduce(n, dtype.itemsize, rank, size, divisor, by_ring, SEGMENT_BYTES)

    def __call__(self, *vectors: DeviceArray) -> None:
        """Reduce vectors on one stream, in a step; collective."""
        route = self._route
        route.agree(self.call)
        with route.step("allreduce", vectors[0], counts=False):
            if self._plan is not None:
                self._plan.run(route, "allreduce", vectors[0])
            else:
                assert isinstance(route, Nccl)
                if self._widens:
                    _sum_in_float32(route, *vectors)
                else:
                    route.begin_allreduce(vectors, self._op)


def _sum_in_float32(route: Nccl, vector: DeviceArray) -> None:
    """Enqueue a sum of 16-bit floats that is rounded once; NCCL would round after every term."""
    wide = np.dtype(np.float32)
    step = SEGMENT_BYTES // wide.itemsize
    (scratch,) = route.scratch("sums", [min(step, vector.size) * wide.itemsize], vector)
    for start in range(0, vector.size, step):
        part = vector[start : start + step]
        widened = scratch.view(wide)[: part.size]
        kernels.pack([part], widened)
        route.begin_allreduce([widened], "sum")
        kernels.unpack(widened, [part])


def _link_load(nodes: Sequence[Sequence[int]], size: int) -> float:
    """Return what the busiest link carries if all ranks send to all, over that of the ring."""
    return max(len(node) * (size - len(node)) for node in nodes) / (size - 1)


@lru_cache(maxsize=64)
def _allreduce(
    n: int, itemsize: int, rank: int, size: int, divisor: int, by_ring: bool, limit: int
) -> _Plan:
    edges = [chunk_begin(n, size, chunk) * itemsize for chunk in range(size + 1)]
    chunks, ranks = [range(*ends) for ends in pairwise(edges)], range(size)
    # The ring begins the sum of a chunk after its owner. For 16 bits it goes down from the owner.
    orders = {
        chunk: (owner, size - 1) if itemsize == 2 else ((owner + 1) % size, 1)
        for owner, chunk in enumerate(chunks)
    }

    def directly() -> Iterator[_Stage]:
        # An owner can add in any order, so its part may begin where NCCL's copies are fast.
        owned = [range(*ends) for ends in pairwise(min(aligned(at), edges[-1]) for at in edges)]
        for parts in _rounds(owned, limit):
            yield _scatter(ranks, rank, parts, orders, divisor)
            yield _gather(ranks, rank, parts)

    def around() -> Iterator[_Stage]:
        right, left = (rank + 1) % size, (rank - 1) % size
        for parts in _rounds(chunks, limit, None if itemsize == 2 else 3):
            if itemsize == 2:
                yield _scatter(ranks, rank, parts, orders, divisor)
            for step in range(size - 1) if itemsize > 2 else ():
                sent, own = parts[rank - step - 1], parts[(rank - step - 2) % size]
                by = divisor if step == size - 2 else 1
                sums = [_Sum(own.start, len(own), 0, (0, 2, 0, 0, 1), by)] if own else []
                yield _Stage([(right, _cut(sent))], [(left, slice(0, len(own)))], sums)
            for step in range(size - 1):
                sent, got = parts[rank - step], parts[rank - step - 1]
                yield _Stage([(right, _cut(sent))], [(left, _cut(got))])

    return _Plan(around() if by_ring else directly())


def reduce_in_node(
    transport: Transport, vector: Any, shares: Sequence[slice], divisor: int = 1
) -> None:
    """Replace this rank's share by its sum over the node, in the order of the ranks, and divide."""
    _in_node(transport, vector, shares, divisor)


def gather_in_node(transport: Transport, vector: Any, shares: Sequence[slice]) -> None:
    """Give every rank of the node the shares of all."""
    _in_node(transport, vector, shares, None)


def _in_node(
    transport: Transport, vector: Any, shares: Sequence[slice], divisor: int | None
) -> None:
    flat, ranks = device.vector(vector), transport.node_ranks
    entries, width = range(flat.size), flat.dtype.itemsize
    whole = [range(one.start * width, one.stop * width) for one in map(entries.__getitem__, shares)]
    own, orders = ranks.index(transport.rank), {range(flat.nbytes): (0, 1)}
    stages = (
        _scatter(ranks, own, parts, orders, divisor) if divisor else _gather(ranks, own, parts)
        for parts in _rounds(whole, SEGMENT_BYTES)
    )
    route = connect(transport, flat)
    with route.step("swap", flat, is_agreed=False, counts=False), route.in_node():
        _Plan(stages).run(route, "swap", flat)


def mix(transport: Transport, source: Any, target: Any, neighbors: Neighbors, degree: int) -> None:
    """Write the weighted sum over the neighbors, of which no rank has more than `degree`."""
    source, target = device.vector(source), device.vector(target)
    step = _segment(SEGMENT_BYTES, max(1, degree)) // source.dtype.itemsize
    if not source.size:
        return
    route, operation = connect(transport, source), "neighbor_exchange"
    with route.step(operation, target, is_agreed=False, counts=False):
        for start in range(0, source.size, step):
            own, out = source[start : start + step], target[start : start + step]
            buffers = route.scratch("sums", [own.nbytes] * len(neighbors.sources), own)
            rows = [buffer.view(own.dtype) for buffer in buffers]
            sends = [(rank, own) for rank in neighbors.targets]
            route.exchange(operation, sends, list(zip(neighbors.sources, rows, strict=True)))
            kernels.weighted_sum(out, own, neighbors.own_weight, rows, neighbors.weights)


def _rounds(parts: _Parts, limit: int, buffers: int | None = None) -> Iterator[_Parts]:
    """Yield the first segment of each part, and so on; so many `buffers` fit in `limit` bytes."""
    if buffers is None:  # NCCL's route copies misaligned parts to further buffers
        is_aligned = not any(part.start % ALIGNMENT for part in parts if part)
        buffers = len(parts) - 1 if is_aligned else 2 * len(parts)
    step = _segment(limit, buffers)
    for start in range(0, max(map(len, parts)), step):
        yield [part[start : start + step] for part in parts]


def _segment(limit: int, buffers: int) -> int:
    return ALIGNMENT * max(1, limit // buffers // ALIGNMENT)


def _scatter(
    ranks: Sequence[int], own: int, parts: _Parts, orders: dict[range, _Order], divisor: int
) -> _Stage:
    """Send each rank its part, and sum this rank's; `orders` are those of ranges of the vector."""
    part, count, sums = parts[own], len(ranks), []
    stride, others = aligned(len(part)), [*range(own), *range(own + 1, count)]
    for where, order in orders.items():
        if run := range(max(part.start, where.start), min(part.stop, where.stop)):
            terms = stride, count, own, *order
            sums.append(_Sum(run.start, len(run), run.start - part.start, terms, divisor))
    rows = [slice(row * stride, row * stride + len(part)) for row in range(count - 1)]
    sends = [(ranks[other], _cut(parts[other])) for other in others]
    return _Stage(sends, [(ranks[one], row) for one, row in zip(others, rows, strict=True)], sums)


def _gather(ranks: Sequence[int], own: int, parts: _Parts) -> _Stage:
    others = [*range(own + 1, len(ranks)), *range(own)]
    sends = [(ranks[other], _cut(parts[own])) for other in others]
    return _Stage(sends, [(ranks[other], _cut(parts[other])) for other in others])


def _cut(part: range) -> slice:
    return slice(part.start, part.stop)
