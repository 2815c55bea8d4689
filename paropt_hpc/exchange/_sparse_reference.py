"""The sparse all-reduce in Python: the reference of the native code, and the way for GPUs.

Here the ranks compare their arguments and choose one of `sparse_schemes`.
"""

import math
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import MessageError, on_every_rank
from paropt_hpc.exchange import sparse_ranges, sparse_schemes
from paropt_hpc.exchange.sparse_schemes import SparseResult, Sum, SumMemory
from paropt_hpc.kernels import device
from paropt_hpc.kernels import message as messages

SCHEMES = ("auto", "allgather", "split", "reselect", "dense")

_FEW_BYTES = 8 * 1024  # kFewBytes of csrc/collectives/sparse/sparse_allreduce.cpp
_DAMAGED = (-1,) * 8  # the record of a rank that cannot read its header


class Arguments(NamedTuple):
    """The checked arguments of `sparse_allreduce`, and a factor on the finished sums."""

    message: Any
    dense: Any
    scheme: str
    op: str
    keep: int | None
    after: float


def checked_header(message: Any, dense: Any) -> messages.Header:
    """Return the header. If it does not fit `dense`, the checksum tells whether it is damaged."""
    head = messages.header(message)
    view = device.view(dense) if device.is_device(dense) else dense
    if (head.n, head.dtype) != (view.size, view.dtype):
        messages.decode(message)
    return head


def run(comm: Communicator, given: Arguments, memory: SumMemory) -> SparseResult:
    """Carry out `sparse_allreduce`; collective."""
    message, dense = given.message, given.dense
    head, records = _agree(comm, given)
    leaves_gpu = device.is_device(message) and comm.size > 1
    call = Sum(
        comm=comm,
        original=message,
        message=memory.copy_to_host(message) if leaves_gpu else message,
        head=head,
        dense=dense,
        scale=1 if given.op == "sum" else 1 / comm.size,
        kept=int(records[:, 0].max()) if given.keep is None else given.keep,
        memory=memory,
        counts=records[:, 0],
        nbytes=records[:, 1],
    )
    result = _run(call, given.scheme, int(records[:, 2].sum()))
    if given.after != 1:
        dense *= given.after
    if device.is_device(dense):
        return result._replace(
            dropped_indices=device.to_device_like(result.dropped_indices, dense),
            dropped_values=device.to_device_like(result.dropped_values, dense),
        )
    return result


def _agree(comm: Communicator, given: Arguments) -> tuple[messages.Header, NDArray[np.int64]]:
    """Gather entries, bytes and index bytes; raise on every rank unless the rest is equal."""
    try:
        head = checked_header(given.message, given.dense)
        keep = -1 if given.keep is None else given.keep
        common = head.n, head.dtype.itemsize, SCHEMES.index(given.scheme), given.op == "mean", keep
        own = np.array((head.k, len(given.message), head.index_bytes, *common))
    except MessageError:
        if comm.size == 1:
            raise
        own = np.array(_DAMAGED)
    records = np.empty((comm.size, own.size), own.dtype)
    comm.allgather(own, records)
    if (records[:, 0] < 0).any():
        with comm.raise_on_all_ranks():
            checked_header(given.message, given.dense)
    if not (records[:, 3:] == own[3:]).all():
        raise on_every_rank(ValueError(_difference(records[:, 3:])))
    return head, records


def _difference(common: NDArray[np.int64]) -> str:
    """Describe the first argument that differs between the ranks; `common` has a row per rank."""
    names = ("length", "bytes per value", "scheme", "op", "keep")
    differs = common != common[0]
    column = int(np.flatnonzero(differs.any(axis=0))[0])
    shown = ", ".join(map(str, np.flatnonzero(differs[:, column])[:8].tolist()))
    return (
        f"sparse all-reduce: all ranks must pass the same {names[column]}, but rank {shown} "
        "passed a different one than rank 0"
    )


def _run(call: Sum, scheme: str, index_bytes: int) -> SparseResult:
    """Run a scheme; `index_bytes` is the total size of the indices in all messages."""
    if call.comm.size == 1:
        call.write_sum([call.original], call.head.k)
        return sparse_schemes.exact(call, "allgather" if scheme == "auto" else scheme)
    if scheme == "auto" and call.nbytes.sum() <= _FEW_BYTES:
        scheme = "allgather"
    if scheme == "auto":
        union = call.memory.union
        if union is None:
            union = sparse_ranges.expected_union(call.head.n, call.counts)
        sent = (int(call.nbytes.sum()) - index_bytes) / max(1, int(call.counts.sum()))
        widening = max(0.0, call.head.dtype.itemsize - sent)
        load = sparse_ranges.Load(call.counts, call.nbytes, union, widening)
        nbytes = call.head.n * call.head.dtype.itemsize
        link, dense = call.comm.choice.predicted(nbytes)
        if device.is_device(call.dense):
            dense = math.inf  # the whole vector would be copied to the host and back
        scheme = sparse_ranges.choose_scheme(load, link, dense, sparse_ranges.Work())
    if scheme == "allgather":
        return sparse_schemes.allgather(call)
    if scheme == "dense":
        return sparse_schemes.dense(call)
    return sparse_schemes.split(call, reselect=scheme == "reselect")
