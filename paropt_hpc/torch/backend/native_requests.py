"""Starts collectives as native requests, where their tensors can be used as they are.

Each function takes the transport of a communicator and torch's arguments. It returns None if
tensors must be packed or converted, or an argument is wrong. The group's thread then does that,
around the same native collective, so the ranks may differ in which way they take.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch.distributed as dist
from torch import Tensor

from paropt_hpc._util.tensors import as_array, byte_counts
from paropt_hpc.comm.core.collective_base import Transport

# Keyed by hash, which is faster to get than the member of torch's enumeration.
OPERATIONS = {
    hash(getattr(dist.ReduceOp, theirs)): ours
    for theirs, ours in {
        "SUM": "sum",
        "AVG": "mean",
        "MIN": "min",
        "MAX": "max",
        "PRODUCT": "prod",
        "BAND": "and",
        "BOR": "or",
        "BXOR": "xor",
    }.items()
}

Start = Callable[..., Any]


def _view(tensor: Tensor) -> Any:
    """Return an array of the same memory, or None, which the entries decline."""
    try:
        return None if tensor.is_complex() else as_array(tensor)
    except (TypeError, RuntimeError):  # sparse, a subclass, or of a dtype that NumPy lacks
        return None


def allreduce(comm: Transport, tensors: list[Tensor], options: Any) -> Any:
    """Start the all-reduce of a single tensor."""
    if len(tensors) != 1:
        return None
    operation = OPERATIONS.get(hash(options.reduceOp))
    return comm.deferred.allreduce(_view(tensors[0]), operation, "auto", None)


def broadcast(comm: Transport, tensors: list[Tensor], options: Any) -> Any:
    """Start the broadcast of a single tensor."""
    return (
        comm.deferred.broadcast(_view(tensors[0]), options.rootRank) if len(tensors) == 1 else None
    )


def all_gather_single(comm: Transport, output: Tensor, own: Tensor, options: Any) -> Any:
    """Start an all-gather into one tensor."""
    return comm.deferred.allgather(_view(own), _view(output), None)


def reduce_scatter_single(comm: Transport, output: Tensor, source: Tensor, options: Any) -> Any:
    """Start a reduce-scatter from one tensor."""
    operation = OPERATIONS.get(hash(options.reduceOp))
    return comm.deferred.reduce_scatter(_view(source), _view(output), operation)


def all_to_all_single(
    comm: Transport,
    output: Tensor,
    source: Tensor,
    output_splits: Sequence[int],
    source_splits: Sequence[int],
    options: Any,
) -> Any:
    """Start an all-to-all with these splits."""
    try:
        send = byte_counts(source, source_splits, comm.size)
        receive = byte_counts(output, output_splits, comm.size)
    except (RuntimeError, IndexError):
        return None
    counts = ([count // source.itemsize for count in way] for way in (send, receive))
    return comm.deferred.alltoall(_view(source), _view(output), *counts)


def barrier(comm: Transport) -> Any:
    """Start a barrier."""
    return comm.deferred.barrier()


STARTS: dict[str, Start] = {
    start.__name__: start
    for start in (allreduce, broadcast, all_gather_single, reduce_scatter_single, all_to_all_single)
}
