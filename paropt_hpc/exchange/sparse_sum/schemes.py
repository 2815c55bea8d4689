"""Sparse all-reduce: the sum over all ranks of vectors that are mostly zero, sent as messages.

There are three schemes for messages of :mod:`paropt_hpc.kernels.message`, with k entries from each
of P ranks. Volumes are entries sent per rank:

=============  ===================================================  ===========================
scheme         steps                                                volume
=============  ===================================================  ===========================
``allgather``  every rank receives and adds all messages            (P-1) k
``split``      every rank receives and sums one range of indices;   (P-1)/P (k + union)
               the sums are gathered
``reselect``   as split, but only the largest k/P sums of a range   2 (P-1)/P k
               are gathered; the others are dropped
=============  ===================================================  ===========================

The first two are exact. ``reselect`` quantises the sums like the messages, and drops the rounding
error as well. Its volume grows like that of Ok-Topk (S. Li and T. Hoefler, "Near-optimal sparse
allreduce for distributed deep learning", PPoPP 2022), which is at most 6 (P-1)/P k. It keeps k/P
entries of each range, while Ok-Topk keeps those above a global threshold. C. Renggli et al.,
"SparCML", SC 2019, describe the first two. All schemes add entries in the order of the ranks, so
that every rank has the same bits.

This module is the reference of ``csrc/collectives/sparse/sparse_schemes.hpp``. `gpu`
has the schemes for vectors on a GPU.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.buffers import grown
from paropt_hpc.comm.gpu.route_choice import connect
from paropt_hpc.comm.gpu.staging import Gpu
from paropt_hpc.errors import MessageError, on_every_rank
from paropt_hpc.exchange.reduce_scatter import Combined, reduce_at_owners
from paropt_hpc.exchange.sparse_sum import ranges
from paropt_hpc.kernels import device, quantize, topk
from paropt_hpc.kernels import message as messages
from paropt_hpc.kernels.memory import index_dtype, memory_of
from paropt_hpc.kernels.quantize import ValueType

_MIN_SPARSITY = 8
"""Messages with more than 1/8 of the vector's entries in all are added one by one."""

_WHOLE = slice(None)

_IMBALANCE = 1.05
"""If a range has more than this times the mean load, the next call computes new ranges."""


class SparseResult(NamedTuple):
    """The scheme that a sparse all-reduce used, and the entries that it dropped."""

    scheme: str
    #: indices of the entries dropped by this rank, ascending, dtype ``index_dtype(n)``
    dropped_indices: NDArray[Any]
    #: dropped sums and rounding errors, before the division for a mean
    dropped_values: NDArray[Any]
    #: most entries summed by a rank over the mean; 1 for schemes without ranges
    imbalance: float


class _Entries(NamedTuple):
    """A sparse vector, by ascending index."""

    indices: NDArray[Any]
    values: NDArray[Any]


@dataclass
class SumMemory:
    """Ranges and buffers that sparse all-reduces of similar vectors share.

    Attributes
    ----------
    bounds : ndarray, shape (P + 1,), int64, or None
        Rank r sums the indices in ``[bounds[r], bounds[r + 1])``; the same on all ranks. With None
        the next call computes them. The entries that ``"reselect"`` drops depend on them.
    union : float or None
        Number of indices that occurred on any rank in the last call.
    """

    bounds: NDArray[np.int64] | None = None
    union: float | None = None
    _buffers: dict[str, NDArray[np.uint8]] = field(default_factory=dict)
    _gpu: Gpu = field(default_factory=Gpu)

    def take(self, name: str, dtype: Any, count: int) -> NDArray[Any]:
        """Return `count` uninitialised entries of the buffer `name`, which grows if needed."""
        dtype = np.dtype(dtype)
        nbytes = count * dtype.itemsize
        kept = grown(self._buffers.get(name, np.empty(0, dtype=np.uint8)), nbytes)
        self._buffers[name] = kept
        return kept[:nbytes].view(dtype)

    def copy_to_host(self, message: Any) -> NDArray[np.uint8]:
        """Copy a message from a GPU to a buffer on the host, which the next call overwrites."""
        return self._gpu.copy_to_host(message)

    def copy_to_device(self, message: NDArray[np.uint8], near: Any) -> Any:
        """Copy a message to a buffer on the GPU of `near`, which the next call overwrites."""
        return self._gpu.copy_to_device(message, device.view(near))


@dataclass
class Sum:
    """The arguments of one sparse all-reduce, and the sizes of all ranks' messages."""

    comm: Communicator
    message: Any  # in the memory of `dense`
    head: messages.Header
    dense: NDArray[Any]
    scale: float
    kept: int  # total number of entries that "reselect" keeps
    memory: SumMemory
    counts: NDArray[np.int64]  # number of entries in the message of each rank
    nbytes: NDArray[np.int64]  # size of the message of each rank
    on_host: NDArray[np.uint8] | None = None  # a copy of a message on a GPU, if there is one

    def part(self, part: slice = _WHOLE) -> Any:
        """Return a part of the dense vector."""
        return sliceable(self.dense)[part]

    @property
    def share_of_kept(self) -> int:
        """The number of sums that "reselect" keeps in this rank's range."""
        rank, size = self.comm.rank, self.comm.size
        return (rank + 1) * self.kept // size - rank * self.kept // size

    def write_sum(self, views: Sequence[Any], entries: int, part: slice = _WHOLE) -> None:
        """Overwrite a part of the dense vector with the sum of messages.

        `entries` is their total number of entries; sparse messages are summed in one pass.
        """
        dense = self.part(part)
        if _MIN_SPARSITY * entries > dense.size or device.is_device(dense):
            memory_of(dense).clear(dense)
            for view in views:
                messages.decode_add(view, dense, self.scale)
            return
        workspace = self.take_entries(entries, dense.size)
        messages.decode_sum(views, dense, self.scale, workspace)

    def take_entries(
        self, count: int, n: int, names: tuple[str, str] = ("indices", "values")
    ) -> _Entries:
        """Return uninitialised buffers for `count` entries of a vector of length n."""
        indices = self.memory.take(names[0], index_dtype(n), count)
        return _Entries(indices, self.memory.take(names[1], self.head.dtype, count))


def sliceable(vector: Any) -> Any:
    """Return a vector with NumPy's slicing. CuPy's stays itself, to use its memory pool."""
    is_foreign = device.is_device(vector) and device.library_of(vector) != "cupy"
    return device.vector(vector) if is_foreign else vector


def gathered(comm: Communicator, own: NDArray[Any]) -> NDArray[Any]:
    """Return the vectors of all ranks as rows; length and dtype are the same on all ranks."""
    rows = np.empty((comm.size, own.size), own.dtype)
    comm.allgather(own, rows)
    return rows


def exact(call: Sum, scheme: str) -> SparseResult:
    """Return the result of a scheme that drops nothing."""
    return SparseResult(scheme, *_nothing(call), imbalance=1.0)


def _nothing(call: Sum) -> _Entries:
    empty = memory_of(call.dense).empty
    return _Entries(empty(0, index_dtype(call.head.n)), empty(0, call.head.dtype))


def allgather(call: Sum) -> SparseResult:
    """Gather all messages on every rank, and sum them there; collective."""
    views = call.comm.allgather_bytes(call.message, call.nbytes)
    call.write_sum(views, int(call.counts.sum()))  # the same bytes on all ranks: all raise or none
    return exact(call, "allgather")


def dense(call: Sum) -> SparseResult:
    """Decode the message of each rank, and all-reduce the dense vectors; collective."""
    with call.comm.raise_on_all_ranks():
        call.write_sum([call.message], call.head.k)
    algorithm = call.comm.choice.ours(call.head.n * call.head.dtype.itemsize)
    if device.is_device(call.dense) and not connect(call.comm.transport, call.message).is_staged:
        algorithm = "ring"  # the others would cross the host
    call.comm.allreduce(call.dense, "sum", algorithm)
    return exact(call, "dense")


def split(call: Sum, *, reselect: bool) -> SparseResult:
    """Sum one range of indices on each rank, and gather all sums or the largest; collective."""
    own, memory, dropped = _decode_own(call), call.memory, _Dropped(call, reselect)
    if memory.bounds is None:
        memory.bounds = _cut_ranges(call, own.indices)
    bounds = memory.bounds
    low, high = bounds[call.comm.rank : call.comm.rank + 2].tolist()
    loads = np.empty(call.comm.size, np.int64)

    def combine(arrived: Sequence[NDArray[np.uint8]]) -> Combined:
        load, sums, failure = 0, _nothing(call), None
        try:
            load, sums = _sum_range(call, list(arrived), high - low)
        except MessageError as error:  # `_announce_sums` raises it on all ranks
            failure = error
        union = sums.indices.size
        if reselect and failure is None:
            sums = _select(call, sums, low, dropped)
        message, records = _announce_sums(call, bounds, sums, dropped, (load, union), failure)
        loads[:], memory.union = records[:, 2], float(records[:, 3].sum())
        return Combined(message, lengths=records[:, 0])

    views = reduce_at_owners(call.comm, _encode_parts(call, bounds, own, dropped), None, combine)
    for view, start, stop in zip(views or (), bounds, bounds[1:], strict=False):
        call.write_sum([view], messages.header(view).k, slice(start, stop))
    imbalance = rebalance(memory, loads)
    return SparseResult("reselect" if reselect else "split", *dropped.merged(), imbalance)


def rebalance(memory: SumMemory, loads: NDArray[np.int64]) -> float:
    """Return the largest load over the mean; forget ranges that are too uneven."""
    imbalance = float(loads.max() / max(1.0, loads.mean()))
    if imbalance > _IMBALANCE:
        memory.bounds = None
    return imbalance


class _Dropped:
    """The entries that a rank drops, from its own message and from the sums of its range."""

    def __init__(self, call: Sum, reselect: bool) -> None:
        kind = call.head.value_type
        self.kind = kind if reselect and kind > ValueType.FLOAT64 else None
        self._entries, self._seed = [_nothing(call)], call.head.checksum

    def add(self, indices: NDArray[Any], values: NDArray[Any], low: int) -> None:
        """Record dropped entries, whose indices are relative to `low`."""
        kept = indices.astype(self._entries[0].indices.dtype)
        kept += kept.dtype.type(low)
        self._entries.append(_Entries(kept, values))

    def quantise(self, indices: NDArray[Any], values: NDArray[Any], low: int) -> Any:
        """Return the values to send, quantised if the messages are; record the rounding error."""
        if self.kind is None:
            return values
        lost = np.zeros_like(values)
        sent = quantize.encode(values, self.kind, lost, seed=self._seed)
        self.add(indices, lost, low)
        return sent

    def merged(self) -> _Entries:
        """Return all dropped entries by ascending index, summed where an index repeats."""
        if len(self._entries) < 3:  # the first item is empty
            return self._entries[-1]
        indices = np.unique(np.concatenate([entries.indices for entries in self._entries]))
        values = np.zeros(indices.size, self._entries[0].values.dtype)
        for entries in self._entries:
            values[np.searchsorted(indices, entries.indices)] += entries.values
        return _Entries(indices, values)


def _decode_own(call: Sum) -> _Entries:
    """Decode the message of this rank; raise on all ranks if one is damaged."""
    head = call.head
    own = call.take_entries(head.k, head.n)
    with call.comm.raise_on_all_ranks():
        messages.decode(call.message, out=own)
    return own


def _cut_ranges(call: Sum, indices: NDArray[Any]) -> NDArray[np.int64]:
    count = ranges.sample_count(call.counts)
    own = np.zeros(count, dtype=indices.dtype)
    if indices.size:
        own[:] = indices[ranges.sample_positions(indices.size, count)]
    return ranges.range_bounds(call.head.n, gathered(call.comm, own), call.counts)


def _encode_parts(
    call: Sum, bounds: NDArray[np.int64], own: _Entries, dropped: _Dropped
) -> list[NDArray[np.uint8]]:
    """Encode one message for each range, with indices relative to its start."""
    cuts = np.searchsorted(own.indices, bounds[1:-1].astype(own.indices.dtype))
    ends = [0, *cuts.tolist(), own.indices.size]
    parts = [slice(begin, end) for begin, end in itertools.pairwise(ends)]
    widths = np.diff(bounds).tolist()
    sizes = [
        messages.max_bytes(width, part.stop - part.start, dropped.kind or own.values.dtype)
        for part, width in zip(parts, widths, strict=True)
    ]
    out = call.memory.take("parts", np.uint8, sum(sizes))
    encoded = []
    for part, low, width, size in zip(parts, bounds.tolist(), widths, sizes, strict=False):
        relative = _relative(call, own.indices[part], low, width)
        values = dropped.quantise(relative, own.values[part], low)
        encoded.append(messages.encode(relative, values, width, out=out[:size]))
        out = out[size:]
    return encoded


def _relative(call: Sum, indices: NDArray[Any], low: int, width: int) -> NDArray[Any]:
    relative = call.memory.take("relative", index_dtype(width), indices.size)
    np.subtract(indices, indices.dtype.type(low), out=relative, casting="unsafe")
    return relative


def _sum_range(call: Sum, arrived: list[NDArray[np.uint8]], width: int) -> tuple[int, _Entries]:
    """Sum the parts of a range; return the number of entries added, and the non-zero sums."""
    load = sum(messages.header(part).k for part in arrived)
    out = call.take_entries(load, width, ("found", "sums"))
    found = messages.decode_merge(arrived, width, out, call.take_entries(load, width))
    return load, _Entries(found.indices, found.values)


def _select(call: Sum, sums: _Entries, low: int, dropped: _Dropped) -> _Entries:
    """Return this rank's share of the largest sums, and drop the others."""
    share = call.share_of_kept
    if share >= sums.indices.size:
        return sums
    chosen = topk.select(sums.values, share)
    others = np.ones(sums.indices.size, dtype=bool)
    others[chosen.indices] = False
    dropped.add(sums.indices[others], sums.values[others], low)
    return _Entries(sums.indices[chosen.indices], chosen.values)


def _announce_sums(
    call: Sum,
    bounds: NDArray[np.int64],
    sums: _Entries,
    dropped: _Dropped,
    counts: tuple[int, int],
    failure: MessageError | None,
) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    """Return the message of this range, and for each rank its bytes, failure and `counts`."""
    low, high = bounds[call.comm.rank : call.comm.rank + 2].tolist()
    nbytes = messages.max_bytes(high - low, sums.indices.size, dropped.kind or sums.values.dtype)
    out = call.memory.take("own sums", np.uint8, nbytes)
    indices = sums.indices.astype(index_dtype(high - low), copy=False)
    values = dropped.quantise(indices, sums.values, low)
    own = messages.encode(indices, values, high - low, out)
    records = gathered(call.comm, np.array((own.size, failure is not None, *counts)))
    if records[:, 1].any():
        rank = int(np.flatnonzero(records[:, 1])[0])
        text = f"rank {rank} received a damaged part of a message"
        raise on_every_rank(failure or MessageError(text))
    return own, records
