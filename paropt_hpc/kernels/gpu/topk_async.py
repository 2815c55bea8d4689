"""The CUDA kernels of Top-k's messages for a table of ranges; see ``csrc/cuda/topk_ranges.cuh``.

Those of `module` wait for every number that they return. Here such answers are copied to pinned
memory in order on the stream, and one wait delivers all of them. The launches and copies do not
depend on the number of ranges, messages or arrays.
"""

import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import MessageError
from paropt_hpc.kernels import device, reference, topk_scales
from paropt_hpc.kernels.device import view

BITMAP, RAW, PACKED = 2, 4, 6
HEADER_BYTES, CHECKSUM_AT = 40, 32


class Fields(NamedTuple):
    """What the host must know of a message to launch its kernels."""

    n: int
    k: int
    index_bytes: int
    codec: int
    value_type: int

    @property
    def values_at(self) -> int:
        """Where the values begin."""
        return HEADER_BYTES + self.index_bytes + -self.index_bytes % 8

    @property
    def size(self) -> int:
        """The bytes of the message."""
        return self.values_at + reference.value_bytes(self.value_type, self.k)


class Message(NamedTuple):
    """A message on a GPU, with any units before its header."""

    data: Any
    fields: Fields

    @classmethod
    def with_header(cls, data: Any, header: Sequence[int]) -> "Message":
        """Take the fields from the result of ``read_header``."""
        _, codec, value_type, n, k, index_bytes, _ = header
        return cls(data, Fields(n, k, index_bytes, codec, value_type))


class _Answers(threading.local):
    memory = np.empty(0, np.uint8)  # pinned


_answers = _Answers()


class Deferred:
    """Enqueues kernels on the stream of `near`, whose GPU must be the current one.

    The arrays are checked by the caller, and ready on that stream. New ones are of the library of
    `near`. Answers last until the thread makes another `Deferred`.
    """

    def __init__(self, near: Any, wait: Callable[[], None] | None = None) -> None:
        self._like, self._near = near, view(near)
        self.wait = wait or partial(device.synchronize, self._near)
        self._cuda, self._stream, self._used = device.required(), self._near.stream, 0

    def launch(
        self, name: str, dtype: Any, rows: Sequence[Any], arguments: Sequence[Any], answers: int
    ) -> NDArray[np.int64]:
        """Enqueue the kernels for a table; their answers are at the start of the workspace."""
        table = np.array(rows, np.uint64).tobytes()
        call = partial(getattr(self._cuda, name), dtype.char, table, *arguments)
        workspace = device.workspace(call(0, 0), self._near, self._stream)
        call(workspace, self._stream)
        return self._read(workspace, 8 * answers).view(np.int64)

    def _read(self, address: int, size: int) -> NDArray[np.uint8]:
        start = self._used
        self._used += size + -size % 8
        if self._used > _answers.memory.size:  # earlier answers keep the old memory alive
            _answers.memory = device.pinned(max(4096, 2 * self._used), np.uint8)
        answer = _answers.memory[start : start + size]
        self._cuda.begin_copy(answer.ctypes.data, address, size, self._stream)
        return answer

    def empty(self, size: int, dtype: Any) -> Any:
        """Return a new vector."""
        return device.empty(size, dtype, self._like)


def seal(message: int, fields: Fields, stream: int) -> int:
    """Write the header of the message at an address, and return its size."""
    cuda = device.required()
    cuda.begin_upload(message, reference.pack_header(*fields), stream)
    cuda.crc32(message, fields.size, CHECKSUM_AT, message + CHECKSUM_AT, stream)
    return fields.size


def codec_room(n: int, k: int, codec: int) -> int:
    """Return the bytes of workspace for the kernels of an index codec."""
    check_codec(codec)
    return int(device.required().codec_workspace(n, k, codec))


def check_codec(codec: int) -> None:
    """Raise MessageError unless GPUs know an index codec."""
    if codec == PACKED:
        raise MessageError(
            "codec packed has no GPU kernel; use rice or elias_fano, or arrays on the host"
        )


class Range(NamedTuple):
    """Entries of a vector that have a message."""

    start: int
    n: int
    prefix: int = 0  # the bytes of units before a message's header
    blocks: tuple[int, int] = 0, 0  # with scales, the address of `table`, and their number
    table: Any = None

    @classmethod
    def of_top_k(cls, where: slice, borders: Any, like: Any) -> "Range":
        """Return one for `topk_message`, with the GPU and the dtype of `like`."""
        n = where.stop - where.start
        if borders is None:
            return cls(where.start, n, 8 * (like.dtype == np.float64))
        on_grid = borders.searchsorted(np.r_[0 : n : topk_scales.BLOCK, n])
        count = len(borders) - 1
        table = device.to_device_like(np.concatenate([borders, on_grid]), like)
        blocks = device.view(table).pointer, count
        return cls(where.start, n, topk_scales.encoded_bytes(count), blocks, table)


class Source(NamedTuple):
    """A range to encode, with the addresses of its own parts of the vectors."""

    where: Range
    gradient: int
    residual: int
    mean_squares: int = 0
    block_dots: int = 0


def encode(
    gpu: Deferred,
    sources: Mapping[int, Source],
    dtype: np.dtype[Any],
    rule: Any,
    totals: Any = None,
) -> tuple[list[Message], int]:
    """Return the messages and how many entries were not finite, after one wait.

    `rule` is a `topk_message.Rule`, to whose seed the key of a source is added. The messages'
    `topk_message.TOTALS` are added to `totals`.
    """
    if not sources:
        return [], 0
    ranges = [one.where for one in sources.values()]
    k = rule.count(n := max(one.n for one in ranges))
    index_bytes = min(reference.max_encoded_bytes(n, k, codec) for codec in (BITMAP, RAW))
    room = max(one.prefix for one in ranges) + Fields(n, k, index_bytes, RAW, rule.values).size
    room += -room % 16  # or NCCL's route would copy each message
    device.clear(out := device.vector(gpu.empty(len(ranges) * room, np.uint8)))
    rows = []
    for row, (key, (one, *vectors, squares, dots)) in enumerate(sources.items()):
        header, seed = out.pointer + row * room + one.prefix, rule.seed + key
        rows.append((*vectors, one.n, rule.count(one.n), seed, header, *one.blocks, squares, dots))
    arguments = rule.values, (rule.density, rule.overshoot, rule.push, rule.weight)
    answers = gpu.launch("encode_ranges", dtype, rows, arguments, 6 * len(rows)).reshape(-1, 6)
    gpu.wait()
    messages = []
    for row, (k, index_bytes, codec) in enumerate(answers[:, :3].tolist()):
        fields, start = Fields(ranges[row].n, k, index_bytes, codec, rule.values), row * room
        messages.append(Message(out[start : start + ranges[row].prefix + fields.size], fields))
    if totals is not None:
        dots = answers.view(np.float64)[:, 4:].cumsum(axis=0)[-1]  # in the order of the ranges
        totals += [*dots, answers[:, 0].sum(), sum(one.data.size for one in messages)]
    return messages, int(answers[:, 3].sum())


def add(
    gpu: Deferred,
    messages: Sequence[Message],
    dense: Any,
    scale: float,
    ranges: Sequence[Range] = (),
) -> NDArray[np.int64]:
    """Add each message to its range, by default the whole vector; those of one are consecutive.

    The answer is -1, or else the number of the first invalid message, and `dense` is unchanged.
    Wrong fields raise MessageError at once.
    """
    if not messages:
        return np.array(-1)
    out, rows = device.view(dense), []
    ranges = ranges or [Range(0, out.size)] * len(messages)
    for (data, fields), one in zip(messages, ranges, strict=True):
        header, d = np.frombuffer(reference.pack_header(*fields), np.uint8), device.view(data)
        reference.parse_header(header, d.size - one.prefix)
        decoded = np.dtype(np.float32) if one.prefix else out.dtype
        reference.check_message_fits(fields.n, fields.value_type, one.n, decoded)
        check_codec(fields.codec)
        target = out.pointer + one.start * out.dtype.itemsize
        rows.append((d.pointer + one.prefix, target, *fields, *one.blocks))
    return gpu.launch("add_to_ranges", out.dtype, rows, [scale], 1).reshape(())
