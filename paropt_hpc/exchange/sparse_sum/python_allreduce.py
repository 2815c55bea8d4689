"""The sparse all-reduce in Python: the reference of the native code, and the way for GPUs.

Here the ranks compare their arguments and choose one of `schemes`.
"""

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gpu.collectives import download_if_staged
from paropt_hpc.compress.arithmetic import scale
from paropt_hpc.errors import MessageError, on_every_rank
from paropt_hpc.exchange.sparse_sum import gpu, ranges, schemes
from paropt_hpc.exchange.sparse_sum.schemes import SparseResult, Sum, SumMemory
from paropt_hpc.kernels import device
from paropt_hpc.kernels import message as messages
from paropt_hpc.kernels.memory import memory_of

SCHEMES = ("auto", "allgather", "split", "reselect", "dense")

_FEW_BYTES = 8 * 1024  # kFewBytes of csrc/collectives/sparse/sparse_allreduce.cpp
_FIELDS = 8  # of a rank's record, without its header


class Arguments(NamedTuple):
    """The checked arguments of `sparse_allreduce`, and a factor on the finished sums."""

    message: Any
    dense: Any
    scheme: str
    op: str
    keep: int | None
    after: float


class Preview(NamedTuple):
    """What the checks have read of a message; on a GPU, reading it again would cost a wait."""

    head: messages.Header | None = None  # unless it is damaged
    on_host: NDArray[np.uint8] | None = None  # a copy, if it is going to be staged


def preview(comm: Communicator, given: Arguments, head: messages.Header | None = None) -> Preview:
    """Read an unknown header; raise TypeError or ValueError unless it fits the vector; local."""
    message, dense, on_host = given.message, given.dense, None
    if device.is_device(message) and given.scheme in ("auto", "allgather"):
        on_host = download_if_staged(comm.transport, message)
    try:
        head = head or checked_header(message if on_host is None else on_host, dense)
    except MessageError:  # the collective raises it on every rank
        return Preview()
    memory_of(dense).check_array("dense_out", dense, (head.dtype,), writable=True, length=head.n)
    return Preview(head, on_host)


def checked_header(message: Any, dense: Any) -> messages.Header:
    """Return the header. If it does not fit `dense`, the checksum tells whether it is damaged."""
    head = messages.header(message)
    view = device.view(dense) if device.is_device(dense) else dense
    if (head.n, head.dtype) != (view.size, view.dtype):
        messages.decode(message)
    return head


def run(
    comm: Communicator, given: Arguments, memory: SumMemory, seen: Preview | None = None
) -> SparseResult:
    """Carry out `sparse_allreduce`; collective."""
    message, dense, seen = given.message, given.dense, seen or Preview()
    head, records = _agree(comm, given, seen.head)
    call = Sum(
        comm=comm,
        message=message,
        head=head,
        dense=dense,
        scale=1 if given.op == "sum" else 1 / comm.size,
        kept=int(records[:, 0].max()) if given.keep is None else given.keep,
        memory=memory,
        counts=records[:, 0],
        nbytes=records[:, 1],
        on_host=seen.on_host,
    )
    with device.on(device.gpu_of(dense)):
        result = _run(call, given.scheme, records)
    if given.after != 1:
        scale(dense, given.after)
    return result


def _agree(
    comm: Communicator, given: Arguments, head: messages.Header | None
) -> tuple[messages.Header, NDArray[np.int64]]:
    """Gather entries, bytes and index bytes; raise on every rank unless the arguments are equal.

    Ranks on GPUs append their headers: reading those of the others there would cost a wait each.
    """
    extra = len(messages.Header._fields) if device.is_device(given.dense) else 0
    try:
        head = head or checked_header(given.message, given.dense)
        keep = -1 if given.keep is None else given.keep
        common = head.n, head.dtype.itemsize, SCHEMES.index(given.scheme), given.op == "mean", keep
        own = np.array((head.k, len(given.message), head.index_bytes, *common, *head[:extra]))
    except MessageError:
        if comm.size == 1:
            raise
        own = np.full(_FIELDS + extra, -1)  # this rank cannot read its header
    records = schemes.gathered(comm, own)
    if (records[:, 0] < 0).any():
        with comm.raise_on_all_ranks():
            checked_header(given.message, given.dense)
    if not (records[:, 3:_FIELDS] == own[3:_FIELDS]).all():
        raise on_every_rank(ValueError(_difference(records[:, 3:_FIELDS])))
    assert head is not None  # else all ranks have raised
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


def _run(call: Sum, scheme: str, records: NDArray[np.int64]) -> SparseResult:
    """Run a scheme; `records` are those of `_agree`."""
    if call.comm.size == 1:
        call.write_sum([call.message], call.head.k)
        return schemes.exact(call, "allgather" if scheme == "auto" else scheme)
    if scheme == "auto":
        scheme = _choose_scheme(call, int(records[:, 2].sum()))
    if scheme == "dense":
        return schemes.dense(call)
    on_gpu = device.is_device(call.dense)
    if scheme != "allgather":
        split = gpu.split if on_gpu else schemes.split
        return split(call, reselect=scheme == "reselect")
    if on_gpu:
        return gpu.allgather(call, records[:, _FIELDS:])
    return schemes.allgather(call)


def _choose_scheme(call: Sum, index_bytes: int) -> str:
    """Return an exact scheme; `index_bytes` is the total size of the indices in all messages."""
    if call.nbytes.sum() <= _FEW_BYTES:
        return "allgather"
    union = call.memory.union
    if union is None:
        union = ranges.expected_union(call.head.n, call.counts)
    sent = (int(call.nbytes.sum()) - index_bytes) / max(1, int(call.counts.sum()))
    widening = max(0.0, call.head.dtype.itemsize - sent)
    load = ranges.Load(call.counts, call.nbytes, union, widening)
    if device.is_device(call.dense):
        return gpu.choose_scheme(load)
    link, dense = call.comm.choice.predicted(call.head.n * call.head.dtype.itemsize)
    return ranges.choose_scheme(load, link, dense, ranges.Work())
