"""The CUDA kernels of Top-k's messages for a table of ranges; see ``csrc/cuda/topk_ranges.cuh``.

Nothing waits here: the answers arrive at the next wait of the step. The launches and copies do not
depend on the number of ranges, messages or arrays.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels import device, reference, topk_scales
from paropt_hpc.kernels.device import DeviceArray

BITMAP, RAW = 2, 4
HEADER_BYTES = 40


class Fields(NamedTuple):
    """What the host must know of a message to launch its kernels."""

    n: int
    k: int
    index_bytes: int
    codec: int
    value_type: int

    @property
    def size(self) -> int:
        """The bytes of the message."""
        indices = self.index_bytes + -self.index_bytes % 8
        return HEADER_BYTES + indices + reference.value_bytes(self.value_type, self.k)


class Message(NamedTuple):
    """A message on a GPU, with any units before its header."""

    data: Any
    fields: Fields

    @classmethod
    def with_header(cls, data: Any, header: Sequence[int]) -> "Message":
        """Take the fields from the result of ``read_header``."""
        _, codec, value_type, n, k, index_bytes, _ = header
        return cls(data, Fields(n, k, index_bytes, codec, value_type))


class Range(NamedTuple):
    """Entries of a vector that have a message."""

    start: int
    n: int
    prefix: int = 0  # the bytes of units before a message's header
    blocks: tuple[Any, int] = None, 0  # with scales, the table of their borders, and their number

    @classmethod
    def of_top_k(cls, where: slice, borders: Any, like: Any) -> "Range":
        """Return one for `topk_message`, with the GPU and the dtype of `like`."""
        n = where.stop - where.start
        if borders is None:
            return cls(where.start, n, 8 * (like.dtype == np.float64))
        on_grid = borders.searchsorted(np.r_[0 : n : topk_scales.BLOCK, n])
        count = len(borders) - 1
        table = device.to_device_like(np.concatenate([borders, on_grid]), like)
        return cls(where.start, n, topk_scales.encoded_bytes(count), (table, count))


class Source(NamedTuple):
    """A range to encode, with its own parts of the vectors."""

    where: Range
    gradient: Any
    residual: Any
    mean_squares: Any = None
    block_dots: Any = None


def encode(
    sources: Mapping[int, Source], rule: Any, reserve: Callable[[int], DeviceArray]
) -> Callable[[Any], tuple[list[Message], int]]:
    """Enqueue the messages of some sources, in the bytes that `reserve` returns for a size.

    `rule` is a `topk_message.Rule`, to whose seed the key of a source is added. After a wait, the
    result returns the messages and how many entries were not finite. It adds the messages'
    `topk_message.TOTALS` to its argument, unless that is None.
    """
    ranges = [one.where for one in sources.values()]
    k = rule.count(n := max(one.n for one in ranges))
    index_bytes = min(reference.max_encoded_bytes(n, k, codec) for codec in (BITMAP, RAW))
    room = max(one.prefix for one in ranges) + Fields(n, k, index_bytes, RAW, rule.values).size
    room += -room % 16  # or NCCL's route would copy each message
    device.clear(out := reserve(len(ranges) * room))
    parts = [out[at : at + room] for at in range(0, out.size, room)]
    rows = [
        (vectors, one.blocks, rule.count(one.n), rule.seed + key, part[one.prefix :])
        for part, (key, (one, *vectors)) in zip(parts, sources.items(), strict=True)
    ]
    numbers = rule.density, rule.overshoot, rule.push, rule.weight
    answers = device.required().encode_ranges(rows, rule.values, numbers)

    def results(totals: Any) -> tuple[list[Message], int]:
        messages = []
        for part, one, answer in zip(parts, ranges, answers[:, :3].tolist(), strict=True):
            k, index_bytes, codec = answer
            fields = Fields(one.n, k, index_bytes, codec, rule.values)
            messages.append(Message(part[: one.prefix + fields.size], fields))
        if totals is not None:
            dots = answers.view(np.float64)[:, 4:].cumsum(axis=0)[-1]  # in the order of the ranges
            totals += [*dots, answers[:, 0].sum(), sum(one.data.size for one in messages)]
        return messages, int(answers[:, 3].sum())

    return results


def add(
    messages: Sequence[Message], dense: Any, scale: float, ranges: Sequence[Range] = ()
) -> NDArray[np.int64]:
    """Add each message to its range, by default the whole vector; those of one are consecutive.

    The answer is -1, or else the number of the first invalid message, and `dense` is unchanged.
    Wrong fields raise MessageError at once.
    """
    if not messages:
        return np.array(-1)
    return device.required().add_to_ranges(messages, dense, scale, ranges)
