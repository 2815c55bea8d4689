"""The collectives on arrays on a GPU, in segments that are copied through pinned host memory.

Counters and checking mode treat each segment as a separate collective. An all-reduce can also work
on the GPU directly, by a GPU-aware MPI or by NCCL; see :mod:`paropt_hpc.comm.gpu.gpu_allreduce`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.allreduce.ring_allreduce import check_op, ring_volume
from paropt_hpc.comm.core.buffers import FLOATS, numbers_on_gpu, pair_on_gpu
from paropt_hpc.comm.core.transport import Transport
from paropt_hpc.comm.gossip.neighbor_exchange import NeighborMessage
from paropt_hpc.comm.gpu.gpu_allreduce import Gpu
from paropt_hpc.comm.transfers.data_movement import check_root
from paropt_hpc.kernels import device

__all__ = ["allreduce", "broadcast", "neighbor_exchange", "neighbor_exchange_bytes"]

OnHost = Callable[[NDArray[Any]], object]
"""A collective on a segment in memory of the host, in place."""


def allreduce(
    transport: Transport, buffer: Any, op: str, algorithm: str, out: Any, on_host: OnHost
) -> None:
    """Carry out :meth:`.Communicator.allreduce`."""
    began = transport.begin()
    source, target = pair_on_gpu(buffer, out)
    check_op(op, source.dtype)
    detail = f"{op} of {source.size} {source.dtype} on a GPU, {algorithm}"
    with transport.collective("allreduce", detail):
        reduce = _resident(transport, source, op, algorithm)
        if reduce is not None and source.size:
            _copy(source, target)
            reduce(transport, buffer if out is None else out, op)
    if reduce is None:
        _through_host(transport, source, target, on_host)
        return
    volume = ring_volume(source.size, source.dtype.itemsize, transport.rank, transport.size)
    transport.finish("allreduce", began, *volume)


def broadcast(transport: Transport, buffer: Any, root: int, on_host: OnHost) -> None:
    """Carry out :meth:`.Communicator.broadcast`."""
    view = numbers_on_gpu(buffer)
    check_root(transport, root)
    sends = transport.rank == root
    if transport.size > 1:
        staging = transport.cached(Gpu).staging
        staging.run(view if sends else None, None if sends else view, on_host)


def neighbor_exchange(transport: Transport, buffer: Any, out: Any, on_host: OnHost) -> None:
    """Carry out :meth:`.Communicator.neighbor_exchange`."""
    source, target = pair_on_gpu(buffer, out, FLOATS)
    _through_host(transport, source, target, on_host)


def neighbor_exchange_bytes(
    transport: Transport,
    payload: Any,
    on_host: Callable[[NDArray[np.uint8]], list[NeighborMessage]],
) -> list[NeighborMessage]:
    """Carry out :meth:`.Communicator.neighbor_exchange_bytes`."""
    view = numbers_on_gpu(payload, "payload", writable=False, dtypes=(np.dtype(np.uint8),))
    gpu, messages = transport.cached(Gpu), []
    for slot, message in enumerate(on_host(gpu.copy_to_host(payload))):
        found: Any = gpu.copy_to_device(message.payload, view, slot)
        messages.append(message._replace(payload=found))
    return messages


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


def _resident(transport: Transport, source: device.View, op: str, algorithm: str) -> Any:
    """Return the function that reduces an array on its GPU; None if it must go through the host."""
    gpu, dtype = transport.cached(Gpu), source.dtype
    if transport.size == 1 or source.size == 0:
        return lambda transport, array, op: None
    if algorithm == "nccl":
        return gpu.nccl
    # Our ring gives the same bits on all ranks, but has GPU kernels for sums of FLOATS only.
    ours = algorithm in ("auto", "ring") and op in ("sum", "mean") and dtype in FLOATS
    if ours and gpu.direct(transport):
        return gpu.ring
    if algorithm == "mpi" and dtype.itemsize >= 4 and gpu.direct(transport):
        return gpu.library
    return None
