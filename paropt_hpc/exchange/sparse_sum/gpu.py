"""The schemes of `schemes` for vectors on a GPU, with the same sums.

Messages travel on the communicator's route; headers, which say what to launch, between the hosts.
The dense vector serves as the workspace in which entries are merged, so our own kernels suffice and
CuPy is not needed.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gpu.collectives import allgather_bytes, planned_step
from paropt_hpc.comm.gpu.route_choice import connect
from paropt_hpc.errors import MessageError, on_every_rank
from paropt_hpc.exchange.sparse_sum import ranges, schemes
from paropt_hpc.kernels import device, quantize, reduce, topk
from paropt_hpc.kernels import message as messages
from paropt_hpc.kernels.gpu import module as kernels
from paropt_hpc.kernels.gpu import topk_async
from paropt_hpc.kernels.gpu.topk_async import Fields, Message
from paropt_hpc.kernels.memory import index_dtype, memory_of

_MARK = 0x3F  # a float of these bytes is neither zero nor special
_RECORD = np.dtype([("size", "i8"), ("fields", "i8", len(Fields._fields))])


class MessageStep:
    """The messages of a `Route.step` on the stream of `near`. Their fields travel between hosts."""

    def __init__(self, comm: Communicator, near: Any) -> None:
        self._comm, self._near = comm, device.vector(near)
        self._route = connect(comm.transport, near)

    def reserve(self, name: str, size: int) -> device.DeviceArray:
        """Return bytes that the next step overwrites."""
        return self._route.scratch(name, [size], self._near)[0]

    def wait(self) -> None:
        """Let the answers of the kernels arrive."""
        device.synchronize(self._near)

    @classmethod
    @contextmanager
    def of(cls, comm: Communicator, call: str, near: Any) -> Iterator["MessageStep"]:
        """Yield it inside a step, after all ranks have arrived in this `call`; collective."""
        comm.transport.begin()
        self = cls(comm, near)
        with planned_step(comm.transport, self._route, "sparse_allreduce", call, self._near):
            yield self

    def swap(self, peers: Sequence[int], parts: Sequence[Message]) -> list[Message]:
        """Send a message to each of some ranks, and return theirs."""
        if not peers:
            return []
        comm, records = self._comm, np.empty((len(peers), 1), _RECORD)
        outgoing = [np.empty(0, np.uint8)] * comm.size
        incoming = outgoing.copy()
        for peer, part, record in zip(peers, parts, records, strict=True):
            outgoing[peer], incoming[peer] = _record(part), record.view(np.uint8)
        comm.swap(outgoing, incoming)
        began, sizes = comm.transport.begin(), records["size"][:, 0].tolist()
        arrived = self._route.scratch("parts", sizes, self._near)
        ways = ([one.data for one in parts], arrived)
        sends, receives = (list(zip(peers, way, strict=True)) for way in ways)
        self._route.begin("alltoall_bytes", sends, receives)
        sent = sum(one.data.size for one in parts)
        comm.transport.count_start("alltoall_bytes", began, sent, sum(sizes))
        return list(map(_message, arrived, records[:, 0]))

    def allgather(self, own: Message | None, peers: Sequence[int]) -> list[Message]:
        """Return the messages of all ranks. As traffic count those to and from the `peers`."""
        transport = self._comm.transport
        if own is None:  # it has not waited for its bytes, and may be far ahead of its GPU
            self.wait()
        records = self._comm.transport.gather_rows(_record(own)).view(_RECORD)[:, 0]
        sizes, others = records["size"].tolist(), set(peers) - {transport.rank}
        volume = len(others) * sizes[transport.rank], sum(sizes[other] for other in others)
        data = self._near[:0] if own is None else own.data
        return list(map(_message, allgather_bytes(transport, data, sizes, volume=volume), records))

    def add(
        self,
        sent: Sequence[Message],
        dense: Any,
        scale: float,
        ranges: Sequence[topk_async.Range] = (),
    ) -> None:
        """Do `topk_async.add`, whose errors the step's wait raises; all ranks must add the same."""

        def check() -> None:
            if invalid >= 0:
                data, fields = sent[int(invalid)]
                with _on_all_ranks():
                    messages.decode(data[-fields.size :])  # says what is wrong
                    raise MessageError("a message has damaged scales, or not the announced header")

        with _on_all_ranks():
            invalid = topk_async.add(sent, dense, scale, ranges)
        device.finish(self._near, check)


@contextmanager
def _on_all_ranks() -> Iterator[None]:
    try:
        yield
    except MessageError as error:
        device.open_step().wait()  # which leaves the communicator usable
        raise on_every_rank(error) from None


def _record(message: Message | None) -> NDArray[np.uint8]:
    record = np.zeros(1, _RECORD)
    if message is not None:
        record[0] = message.data.size, message.fields
    return record.view(np.uint8)


def _message(data: Any, record: Any) -> Message:
    return Message(data, Fields(*record["fields"].tolist()))


def choose_scheme(load: ranges.Load) -> str:
    """Return "split" if it halves the bytes: it waits for the GPU several times per rank."""
    total, entries = int(load.nbytes.sum()), max(1, int(load.counts.sum()))
    by_ranges = total / len(load.counts) + load.union * (total / entries + load.widening)
    return "split" if 2 * by_ranges < total else "allgather"


def allgather(call: schemes.Sum, headers: NDArray[np.int64]) -> schemes.SparseResult:
    """Gather all messages on every rank, and sum them there; collective."""
    route, near = connect(call.comm.transport, call.message), device.vector(call.message)
    device.clear(dense := call.part())
    with route.step("allgather_bytes", near):  # the ranks have just agreed
        arrived = allgather_bytes(call.comm.transport, near, call.nbytes.tolist(), call.on_host)
        MessageStep(call.comm, near).add(_with_headers(arrived, headers), dense, float(call.scale))
    return schemes.exact(call, "allgather")


def nonzero(vector: Any) -> topk.Selection:
    """Return the entries of a vector that are not zero, NaN included."""
    return topk.threshold(vector, float(np.finfo(device.view(vector).dtype).smallest_subnormal))


def split(call: schemes.Sum, *, reselect: bool) -> schemes.SparseResult:
    """Sum one range of indices on each rank, and gather all sums or the largest; collective."""
    comm, memory = call.comm, call.memory
    with comm.raise_on_all_ranks():
        own = messages.decode(call.message)
    if memory.bounds is None:
        memory.bounds = _cut_ranges(call, device.vector(own.indices))
    ranges = [call.part(slice(*ends)) for ends in pairwise(memory.bounds.tolist())]
    encoder = _Encoder(call, reselect)
    arrived, headers = _send_to_owners(call, _encode_parts(call, own, ranges, encoder))
    device.clear(call.dense)
    with comm.raise_on_all_ranks():
        kernels.add_messages(_with_headers(arrived, headers), owned := ranges[comm.rank], 1.0)
    union = len((sums := nonzero(owned)).indices)
    if reselect:
        sums = _take_largest(call, owned, union)
    message = encoder.encode(sums.indices, sums.values, owned)
    indices, values = encoder.dropped() if reselect else schemes.exact(call, "split")[1:3]
    load = sum(messages.Header(*row).k for row in headers.tolist())
    records = schemes.gathered(
        comm, np.array([len(message), load, union, *messages.header(message)])
    )
    results = allgather_bytes(comm.transport, message, records[:, 0].tolist())
    device.clear(call.dense)
    places = [topk_async.Range(low, high - low) for low, high in pairwise(memory.bounds.tolist())]
    with device.step(call.dense):
        sums_of_all = _with_headers(results, records[:, 3:])
        MessageStep(comm, call.dense).add(sums_of_all, call.dense, float(call.scale), places)
    memory.union = float(records[:, 2].sum())
    return schemes.SparseResult(
        "reselect" if reselect else "split",
        indices,
        values,
        schemes.rebalance(memory, records[:, 1]),
    )


class _Encoder:
    """Encodes entries of ranges; for "reselect" it quantizes like the caller, and keeps errors."""

    def __init__(self, call: schemes.Sum, reselect: bool) -> None:
        self._call = call
        self._quantizes = reselect and call.head.value_type > quantize.ValueType.FLOAT64
        self._errors: list[tuple[Any, Any, Any]] = []

    def encode(self, indices: Any, values: Any, part: Any) -> Any:
        """Return the message of entries whose indices count from the start of `part`."""
        if self._quantizes:
            head = self._call.head
            lost = memory_of(part).zeros(len(indices), head.dtype)
            values = quantize.encode(values, head.value_type, lost, seed=head.checksum)
            self._errors.append((part, indices, lost))
        return messages.encode(indices, values, len(part))

    def dropped(self) -> tuple[Any, Any]:
        """Return what is left in the dense vector plus the errors, as the caller's arrays."""
        for error in self._errors:
            reduce.scatter_add(*error)
        return nonzero(self._call.dense)[:2]


def _cut_ranges(call: schemes.Sum, indices: device.DeviceArray) -> NDArray[np.int64]:
    count = ranges.sample_count(call.counts)
    samples = device.vector(memory_of(call.part()).zeros(count, index_dtype(call.head.n)))
    if indices.size:
        for at, position in enumerate(ranges.sample_positions(indices.size, count).tolist()):
            kernels.copy(indices[position : position + 1], samples[at : at + 1])
    rows = schemes.gathered(call.comm, device.as_host(samples))
    return ranges.range_bounds(call.head.n, rows, call.counts)


def _encode_parts(
    call: schemes.Sum, own: messages.Decoded, ranges: Sequence[Any], encoder: _Encoder
) -> list[Any]:
    """Encode one message for each range. Marks find its entries, since values may be zero."""
    kernels.fill(marks := device.empty(call.head.k, call.head.dtype, call.part()), _MARK)
    device.clear(call.dense)
    reduce.scatter_add(call.part(), own.indices, marks)
    parts, values = [], schemes.sliceable(own.values)
    for part in ranges:
        indices = nonzero(part).indices
        parts.append(encoder.encode(indices, values[: len(indices)], part))
        values = values[len(indices) :]
    return parts


def _send_to_owners(call: schemes.Sum, parts: Sequence[Any]) -> tuple[list[Any], NDArray[np.int64]]:
    """Return the message of each rank for the range of this one, and their headers."""
    records = np.array([(len(part), *messages.header(part)) for part in parts], np.int64)
    call.comm.swap(list(records.copy()), list(records), "alltoall")  # gloo has only this form
    route = connect(call.comm.transport, call.message)
    arrived: list[Any] = route.scratch("parts", records[:, 0].tolist(), call.message)
    arrived[call.comm.rank] = parts[call.comm.rank]
    call.comm.swap(parts, arrived, "alltoall_bytes")
    return arrived, records[:, 1:]


def _take_largest(call: schemes.Sum, sums: Any, count: int) -> topk.Selection:
    """Remove this rank's share of the largest from the `count` sums of its range."""
    zeros = memory_of(sums).zeros(len(sums), call.head.dtype)
    return topk.select(zeros, min(call.share_of_kept, count), sums)


def _with_headers(arrived: Sequence[Any], headers: NDArray[np.int64]) -> list[Message]:
    return list(map(Message.with_header, arrived, headers.tolist()))
