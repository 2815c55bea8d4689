"""The block records of docs/reference/message-format.md in plain PyTorch, with the kernel's bytes.

All blocks of one length are handled together, whichever tensors they belong to. No shape depends on
a value, so the host never waits.
"""

import functools
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from paropt_hpc.kernels.block_sync import BLOCK, Code
from paropt_hpc.kernels.reference.block_sync import Record, record_of
from paropt_hpc.torch.block_topk_codec import value_codecs
from paropt_hpc.torch.streams import current_stream

_MAX_ROWS = 4096  # blocks at a time, which bounds the temporaries to about 300 MB


class Span(NamedTuple):
    """Consecutive entries of a vector, whose records follow one another in a message."""

    start: int
    size: int
    place: int  # of the first record
    seed: int  # of the first block, beyond that of the message


class _Blocks(NamedTuple):
    """Blocks of one length; the tensors have a number for each, as in `Span`."""

    record: Record
    starts: Tensor
    places: Tensor
    seeds: Tensor


def encode(
    residual: Tensor, spans: tuple[Span, ...], code: Code, seed: int
) -> tuple[Tensor, Tensor]:
    """Move the largest entries of each block into a message; return it, and if all are finite."""
    message = residual.new_zeros(sum(code.nbytes(one.size) for one in spans), dtype=torch.uint8)
    all_finite = residual.new_ones(1, dtype=torch.bool)
    for record, starts, places, seeds in _blocks(spans, code, residual.device):
        rows = residual.unfold(0, record.n, 1)[starts]
        magnitudes = rows.abs()
        finite = magnitudes.amax(1, keepdim=True).float().isfinite()
        all_finite &= finite.all()
        if not record.k:
            continue
        positions = _largest(magnitudes, record.k)
        chosen = rows.gather(1, positions)
        narrow = chosen.float()  # messages have no more than 32 bits
        data = value_codecs.encode(narrow, code.value_type, seeds + value_codecs.signed(seed))
        errors = narrow - value_codecs.decode(data, code.value_type, record.k)
        if chosen.dtype is torch.float64:
            errors = errors + (chosen - narrow)
        residual[starts[:, None] + positions] = torch.where(finite, errors, chosen)
        data = torch.cat([*_index_bytes(positions, record), data], 1)
        message[places[:, None] + _count(record.nbytes, message)] = data * finite
    return message, all_finite


def add(total: Tensor, messages: Tensor, spans: tuple[Span, ...], code: Code) -> Tensor:
    """Add the rows of `messages` to a vector, in their order; return whether all are valid."""
    valid = total.new_ones(1, dtype=torch.bool)
    for record, starts, places, _ in _blocks(spans, code, total.device):
        data = messages.unfold(1, record.nbytes, 1)[:, places].flatten(0, 1)
        positions, ascend = _positions(data, record)
        valid &= ascend
        decoded = value_codecs.decode(data[:, record.index_bytes :], code.value_type, record.k)
        indices = starts[:, None] + positions.unflatten(0, (len(messages), -1))
        for own, entries in zip(indices, decoded.to(total.dtype).chunk(len(messages)), strict=True):
            total.index_add_(0, own.flatten(), entries.flatten())
    return valid


def _blocks(spans: tuple[Span, ...], code: Code, device: torch.device) -> list[_Blocks]:
    return _blocks_on(current_stream(device), spans, code, device)  # streams share no tensors


@functools.lru_cache(maxsize=256)
def _blocks_on(
    _: object, spans: tuple[Span, ...], code: Code, device: torch.device
) -> list[_Blocks]:
    """Count on the device, since a copy from the host would wait for it."""
    runs: dict[int, list[Tensor]] = defaultdict(list)
    for start, size, place, seed in spans:
        whole, nbytes = size // BLOCK, code.nbytes(BLOCK)
        for n, first, end in (BLOCK, 0, whole), (size % BLOCK, whole, whole + 1):
            if n and first < end:
                at = torch.arange(first, end, device=device)
                runs[n].append(torch.stack([start + BLOCK * at, place + nbytes * at, seed + at]))
    return [
        _Blocks(record_of(n, code), *numbers)
        for n, found in runs.items()
        for numbers in torch.cat(found, 1).split(_MAX_ROWS, 1)
    ]


def _largest(magnitudes: Tensor, k: int) -> Tensor:
    """Return the positions of the k largest of each row; ``topk`` would break ties in any way."""
    if k == magnitudes.shape[1]:
        return _count(k, magnitudes).expand(len(magnitudes), k)
    least = magnitudes.topk(k, sorted=False).values.amin(1, keepdim=True)
    above, tied = magnitudes > least, magnitudes == least
    missing = k - above.sum(1, keepdim=True, dtype=torch.int16)
    chosen = above | tied & (tied.cumsum(1, dtype=torch.int16) <= missing)
    return _first_ones(chosen, k).clamp_(max=magnitudes.shape[1] - 1)  # NaN leaves too few


def _first_ones(bits: Tensor, k: int) -> Tensor:
    """Return where the first k ones of each row are; ``nonzero`` would make the host wait."""
    numbers = torch.arange(1, k + 1, dtype=torch.int16, device=bits.device).repeat(len(bits), 1)
    return torch.searchsorted(bits.cumsum(1, dtype=torch.int16), numbers)


def _index_bytes(positions: Tensor, record: Record) -> Iterator[Tensor]:
    """Yield the low and the high bits of the Elias-Fano code."""
    if record.low_bits:
        shifts = _count(record.low_bits, positions).short()
        yield value_codecs.packed(
            (positions.short()[:, :, None] >> shifts & 1).byte().flatten(1), 1
        )
    if high := 8 * (record.index_bytes - record.low_bytes):
        ones = (positions >> record.low_bits) + _count(record.k, positions)
        bits = positions.new_zeros(len(positions), high, dtype=torch.uint8)
        yield value_codecs.packed(bits.scatter_(1, ones, 1), 1)


def _positions(data: Tensor, record: Record) -> tuple[Tensor, Tensor | bool]:
    """Return positions that lie within their blocks for any bytes, and whether those are valid."""
    n, k, _, width, low_bytes, index_bytes, _ = record
    if k == n:
        return _count(k, data).expand(len(data), k), True
    high = value_codecs.unpacked(data[:, low_bytes:index_bytes], 1, 8 * (index_bytes - low_bytes))
    positions = (_first_ones(high, k) - _count(k, data)) << width
    if width:
        low = value_codecs.unpacked(data[:, :low_bytes], 1, k * width).unflatten(1, (k, width))
        positions += (low.short() << _count(width, data).short()).sum(2, dtype=torch.int16)
    ascend = (positions.diff() > 0).all() & (positions[:, -1] < n).all()
    return positions.clamp_(0, n - 1), ascend & (high.sum(1, dtype=torch.int16) == k).all()


def _count(n: int, like: Tensor) -> Tensor:
    return torch.arange(n, device=like.device)
