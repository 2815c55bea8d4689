"""The collectives on arrays on a GPU.

They send device memory by the communicator's route, or else run the collective of the host on
segments in pinned memory. Counters and checking mode treat each such segment as a collective.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.allreduce.ring_allreduce import check_op, ring_volume
from paropt_hpc.comm.core.buffers import FLOATS, numbers_on_gpu, pair_on_gpu
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.gpu import sums
from paropt_hpc.comm.gpu.route_choice import Routes, agreed_route, connect, local_route, nccl_mode
from paropt_hpc.comm.gpu.routes import AwareMpi, Route, bytes_of
from paropt_hpc.comm.gpu.staging import STAGE_BYTES, Gpu
from paropt_hpc.comm.transfers.data_movement import check_root
from paropt_hpc.kernels import device

OnHost = Callable[[NDArray[Any]], object]
"""A collective on a segment in memory of the host, in place."""


def allreduce(
    transport: Transport, buffer: Any, op: str, algorithm: str, out: Any, on_host: OnHost
) -> None:
    """Carry out :meth:`.Communicator.allreduce`."""
    began = transport.begin()
    source, target = pair_on_gpu(buffer, out)
    check_op(op, source.dtype)
    with transport.collective("allreduce", _detail(op, source.size, source.dtype, algorithm)):
        reduce = _resident(transport, source, op, algorithm)
        if reduce is not None and source.size:
            _copy(source, target)
            reduce(transport, buffer if out is None else out, op)
    if reduce is None:
        _through_host(transport, source, target, on_host)
        return
    width = source.dtype.itemsize
    if op == "sum":
        width = max(width, 4)  # 16 bits travel as float32
    volume = ring_volume(source.size, width, transport.rank, transport.size)
    transport.finish("allreduce", began, *volume)


def planned_mean(
    transport: Transport, route: Route, forms: Sequence[tuple[int, np.dtype[Any]]]
) -> Callable[..., None]:
    """Return `allreduce` for the mean in place, without checks, on a route that is not staged.

    It takes a `DeviceArray` of each size and dtype; more than one only if the route `reduces`.
    """
    mean = sums.Allreduce(transport, route, forms, "mean", by_nccl=route.reduces)
    detail = _detail("mean", *forms[0], "auto")

    def average(*vectors: device.DeviceArray) -> None:
        began = transport.begin()
        with transport.collective("allreduce", detail):
            mean(*vectors)
        transport.finish("allreduce", began, *mean.volume)

    return average


def planned_step(
    transport: Transport, route: Route, operation: str, call: str, near: device.DeviceArray
) -> AbstractContextManager[None]:
    """Return a `Route.step`, after all ranks have arrived in this `call`; collective."""
    began = transport.begin()
    with transport.announce(operation):
        route.agree(call)
    transport.count_wait(operation, began)
    return route.step(operation, near)


def swap_in_step(
    transport: Transport, ranks: Sequence[int], outgoing: Sequence[Any], incoming: Sequence[Any]
) -> bool:
    """Enqueue a swap of vectors among some ranks, and return True, if a `planned_step` is open."""
    route = transport.cached(Routes).agreed
    if route is None or not route.is_agreed:
        return False
    began, own = transport.begin(), ranks.index(transport.rank)
    if outgoing[own] is not incoming[own]:
        incoming[own][:] = outgoing[own]
    others = *range(own + 1, len(ranks)), *range(own)
    ways = [[(ranks[i], bytes_of(way[i])) for i in others] for way in (outgoing, incoming)]
    route.begin("swap", *ways)
    transport.count_start("swap", began, *(sum(one.size for _, one in way) for way in ways))
    return True


def _detail(op: str, n: int, dtype: np.dtype[Any], algorithm: str) -> str:
    return f"{op} of {n} {dtype} on a GPU, {algorithm}"


def broadcast(transport: Transport, buffer: Any, root: int, on_host: OnHost) -> None:
    """Carry out :meth:`.Communicator.broadcast`."""
    view = numbers_on_gpu(buffer)
    check_root(transport, root)
    sends = transport.rank == root
    if transport.size > 1:
        staging = transport.cached(Gpu).staging
        staging.run(view if sends else None, None if sends else view, on_host)


def neighbor_exchange(
    transport: Transport, buffer: Any, out: Any, topology: Any, step: int, on_host: OnHost
) -> None:
    """Carry out :meth:`.Communicator.neighbor_exchange`, with a checked topology."""
    began = transport.begin()
    source, target = pair_on_gpu(buffer, out, FLOATS)
    # One staged segment is the call of the host, so other ranks may have NumPy's arrays.
    is_short = source.size * source.dtype.itemsize <= STAGE_BYTES
    if is_short and agreed_route(transport, buffer) is None:
        _through_host(transport, source, target, on_host)
        return
    detail = f"{source.size} {source.dtype} on a GPU, {topology.name}, step {step}"
    with transport.collective("neighbor_exchange", detail):
        _mix(transport, began, (buffer, buffer if out is None else out), topology, step)


def mix_shard(transport: Transport, vector: Any, topology: Any, step: int) -> None:
    """As `neighbor_exchange.mix_shard`, after all ranks have called `connect`."""
    began = transport.begin()
    with transport.guard:
        _mix(transport, began, (vector, vector), topology, step)


def _mix(
    transport: Transport, began: float, arrays: tuple[Any, Any], topology: Any, step: int
) -> None:
    neighbors, nbytes = topology.neighbors(transport.rank, step), bytes_of(arrays[0]).size
    sums.mix(transport, *arrays, neighbors, topology.max_degree(step))
    volume = nbytes * len(neighbors.targets), nbytes * len(neighbors.sources)
    transport.finish("neighbor_exchange", began, *volume, (began, 0.0))  # the route has paced them


def neighbor_exchange_bytes(
    transport: Transport,
    payload: Any,
    targets: Callable[[], Sequence[int]],
    on_host: Callable[[NDArray[np.uint8]], list[Any]],
) -> list[Any]:
    """Carry out :meth:`.Communicator.neighbor_exchange_bytes`; `on_host` does so for NumPy."""
    view = numbers_on_gpu(payload, "payload", writable=False, dtypes=(np.dtype(np.uint8),))
    route = agreed_route(transport, payload)
    if route is not None and not route.is_staged:
        lengths = on_host(np.array([view.size], np.int64).view(np.uint8))
        sizes = [int(one.payload.view(np.int64)[0]) for one in lengths]
        began, buffers = transport.begin(), route.scratch("neighbors", sizes, payload)
        arrived = [one._replace(payload=to) for one, to in zip(lengths, buffers, strict=True)]
        sends, operation = [(rank, payload) for rank in targets()], "neighbor_exchange_bytes"
        route.exchange(operation, sends, [(one.rank, one.payload) for one in arrived])
        transport.count_wait(operation, began, view.size * len(sends), sum(sizes))
        return arrived
    gpu, messages = transport.cached(Gpu), []
    for slot, message in enumerate(on_host(gpu.copy_to_host(payload))):
        found: Any = gpu.copy_to_device(message.payload, view, slot)
        messages.append(message._replace(payload=found))
    return messages


def swap(
    transport: Transport,
    outgoing: Sequence[Any],
    incoming: Sequence[Any],
    operation: str,
    idle: Callable[[], bool] | None,
) -> None:
    """Carry out :meth:`.Communicator.swap`."""
    began, rank = transport.begin(), transport.rank
    sent = [_checked_bytes(one, "outgoing") for one in outgoing]
    filled = [_checked_bytes(one, "incoming") for one in incoming]
    if sent[rank].size != filled[rank].size:
        raise ValueError(
            f"the buffers of rank {rank} for itself must have one size, got {sent[rank].size} and "
            f"{filled[rank].size} bytes"
        )
    _copy(device.view(sent[rank]), device.view(filled[rank]))
    if transport.size == 1:
        return
    route = agreed_route(transport, max(sent + filled, key=len)) or local_route(transport)
    others = [*range(rank + 1, transport.size), *range(rank)]
    ways = [[(other, way[other]) for other in others] for way in (sent, filled)]
    with transport.guard:
        batch = route.post(Tag.SWAP, *ways)
        transport.count_start(operation, began, *(sum(one.size for _, one in way) for way in ways))
        if idle is not None:
            batch.advance(idle)
        batch.wait(operation, background=idle is not None)


def download_if_staged(transport: Transport, payload: Any) -> NDArray[np.uint8] | None:
    """Return a message in pinned memory if it is known to cross the host anyway; local."""
    route = transport.cached(Routes).agreed
    return transport.cached(Gpu).copy_to_host(payload) if route and route.is_staged else None


def allgather_bytes(
    transport: Transport,
    payload: Any,
    lengths: Sequence[int],
    on_host: NDArray[np.uint8] | None = None,
    volume: tuple[int, int] | None = None,
) -> list[Any]:
    """Return the messages of all ranks on the GPU; the next call overwrites them.

    In a `Route.step` they arrive in order on the payload's stream. `on_host` is the result of
    `download_if_staged`. `volume` are the bytes to count, if not all are sent between nodes.
    """
    began, own = transport.begin(), bytes_of(payload)
    device.refuse_capture(own)
    with transport.collective("allgather_bytes"):
        messages = connect(transport, own).allgather("allgather_bytes", own, lengths, on_host)
    if volume is None:
        volume = (transport.size - 1) * own.size, sum(lengths) - own.size
    else:
        transport.begin()  # or the host's collective would be counted, if it has sent more
    transport.finish("allgather_bytes", began, *volume)
    return messages


def _checked_bytes(array: Any, name: str) -> device.DeviceArray:
    if not device.is_device(array):
        raise TypeError(
            f"{name} must be on the GPU like the other buffers, got {type(array).__name__}"
        )
    view = device.view(array)
    if view.size > 1 and not view.contiguous:
        raise ValueError(f"{name} must be contiguous, got a strided array; pass a copy and keep it")
    device.refuse_capture(view)
    return bytes_of(array)


def _through_host(
    transport: Transport, source: device.View, target: device.View, on_host: OnHost
) -> None:
    if transport.size == 1:
        _copy(source, target)
    else:
        transport.cached(Gpu).staging.run(source, target, on_host)


def _copy(source: device.View, target: device.View) -> None:
    if source.size and target.pointer != source.pointer:
        device.copy(source, target)


def _planned(transport: Transport, array: Any, op: str, *, by_nccl: bool) -> None:
    route = connect(transport, flat := device.vector(array))
    sums.Allreduce(transport, route, [(flat.size, flat.dtype)], op, by_nccl=by_nccl)(flat)


def _nccl_reduces(transport: Transport, near: device.View) -> bool:
    """Connect only in that mode: otherwise other ranks may have arrays on the host."""
    route = transport.cached(Routes).agreed
    if route is None and nccl_mode() == "allreduce":
        route = connect(transport, near)
    return route is not None and route.reduces


def _resident(transport: Transport, source: device.View, op: str, algorithm: str) -> Any:
    """Return the function that reduces an array on its GPU; None if it must go through the host."""
    gpu, dtype = transport.cached(Gpu), source.dtype
    if transport.size == 1 or source.size == 0:
        return lambda transport, array, op: None
    if algorithm == "nccl":
        return gpu.nccl
    # Our ring gives the same bits on all ranks, but its kernels only add floats.
    ours = op == "mean" or (op == "sum" and dtype in FLOATS)
    if op == "sum" and dtype.itemsize == 2 and algorithm == "auto":
        ours = _nccl_reduces(transport, source)  # the other modes keep the bits of the host
    if algorithm in ("auto", "ring") and ours and not connect(transport, source).is_staged:
        return partial(_planned, by_nccl=algorithm == "auto" and connect(transport, source).reduces)
    if algorithm == "mpi" and dtype.itemsize >= 4:
        return gpu.library if isinstance(connect(transport, source), AwareMpi) else None
    return None
