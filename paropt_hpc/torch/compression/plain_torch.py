"""Quantization, low-rank compression and whitening in plain PyTorch, for any device.

Each takes a fixed number of operations, and none makes the host wait: all matrices of one shape,
and all blocks of a range, go through an operation together. Quantization has the bits of the
reference, except that an owner may add more than two messages in another order.
"""

import functools
import math
import zlib
from collections.abc import Iterable, Sequence
from itertools import accumulate, product
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.exchange.low_rank.bit_budget import Stack
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.quantized.quantizer import Passes
from paropt_hpc.kernels.block_sync import Code
from paropt_hpc.kernels.reference import few_bits as rule
from paropt_hpc.kernels.reference.few_bits import ROW, block_of, planes_of, record_bytes
from paropt_hpc.kernels.subspace import random_basis
from paropt_hpc.torch.block_topk_codec import blocks
from paropt_hpc.torch.private_api import assert_later

_WORDS = {16: torch.int16, 32: torch.int32}

DAMAGED = "a message of compress_gradients is damaged; check the network"


class TorchPasses(Passes):
    """The state is bfloat16, and a gradient is a list of flat tensors."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def zeros(self, n: int) -> Tensor:
        """Return a new vector of state."""
        return torch.zeros(n, dtype=torch.bfloat16, device=self._device)

    def buffer(self, number: int, size: int) -> Tensor:
        """Return a buffer for messages; PyTorch's allocator keeps its memory."""
        return torch.empty(size, dtype=torch.uint8, device=self._device)

    def encode(
        self, gradient: Any, residual: Tensor | None, square: Tensor, bits: int, out: Tensor
    ) -> None:
        """Write the message of a gradient, and update the residual."""
        padding = gradient[0].new_zeros(len(square) - sum(map(len, gradient)))
        sizes, known = _sizes(square)
        entries = torch.cat([*gradient, padding]).float().view(-1, ROW)
        x = entries / sizes
        if residual is not None:
            errors = residual.view(-1, ROW)
            x = _unless_stale(entries.add_(errors).div_(sizes), errors / sizes, x, bits)
        _quantize(x, sizes, known, bits, residual, out)

    def combine(
        self, messages: Tensor, residual: Tensor | None, square: Tensor, bits: int, out: Tensor
    ) -> None:
        """Write the message of the mean of several, and update the residual of their owner."""
        if len(square):
            sizes, known = _sizes(square)
            x = _mean(messages, len(sizes), bits)
            if residual is not None:
                errors = residual.view(-1, ROW) / sizes
                x = _unless_stale(x + errors, errors, x, bits)
            _quantize(x, sizes, known, bits, residual, out)

    def decode(
        self,
        messages: Tensor,
        square: Tensor,
        bits: int,
        rate: float,
        gradient: Any,
        *,
        surge: float = math.inf,
    ) -> None:
        """Overwrite `gradient` with the mean of the messages, and update the square."""
        sizes, known = _sizes(square)
        mean, old = _mean(messages, len(sizes), bits), square.view(-1, ROW)
        entry = mean.abs()
        peak = entry.amax(1, keepdim=True)
        _damp(entry, surge).clamp_(max=rule.MAX_DEVIATION).mul_(sizes)
        moved = entry.square_().sub_(old).mul_(rate).add_(old)
        new = torch.where(known, torch.where(moved.isnan(), old, moved), peak * peak * rule.PRIOR)
        bounded = _narrow(new).view(torch.int16).clamp_(rule.MIN_SQUARE, rule.MAX_SQUARE)
        old.view(torch.int16).copy_(bounded.mul_(known | (peak > 0)))
        mean.mul_(sizes)
        if gradient[0].dtype == torch.float16:
            mean.clamp_(-65504, 65504)
        spread(mean.view(-1).to(gradient[0].dtype), gradient)


def spread(vector: Tensor, pieces: Sequence[Tensor]) -> None:
    """Copy the start of a vector into consecutive pieces, in one operation."""
    lengths = [len(piece) for piece in pieces]
    if sum(lengths):  # on CUDA an empty vector ends the process by a division by zero
        torch.split_with_sizes_copy(vector[: sum(lengths)], lengths, out=list(pieces))


def _narrow(x: Tensor) -> Tensor:
    """Round to bfloat16; ties go away from zero."""
    return (x.view(torch.int32) + 0x8000).bitwise_right_shift_(16).short().view(torch.bfloat16)


def _sizes(square: Tensor) -> tuple[Tensor, Tensor]:
    squares = square.view(torch.int16).view(-1, ROW)
    largest = squares.amax(1, keepdim=True)
    floor = (largest - rule.FLOOR_BELOW).masked_fill_(largest == 0, rule.ONE)
    roots = torch.maximum(squares, floor).bitwise_right_shift_(1).add_(rule.ONE >> 1)
    return roots.view(torch.bfloat16).float(), largest > 0


def _damp(deviations: Tensor, surge: float) -> Tensor:
    """Spread evenly what a row has in the mean beyond `surge`, in place."""
    counted = deviations.clamp(max=rule.MAX_COUNTED).nan_to_num_(0).mul_(rule.COUNT_GRID).round_()
    mean = counted.sum(1, keepdim=True).div_(rule.COUNT_GRID * ROW)
    limit = mean.clamp(max=surge)
    return deviations.mul_(torch.where(mean > limit, limit / mean, 1)).add_(mean - limit)


def _lifted(x: Tensor) -> Tensor:
    """Raise each number below 1 to 1, with the probability of its magnitude; its bits decide."""
    magnitudes = x.abs()
    hashes = (magnitudes.view(torch.int32) * rule.DRAW_FACTOR).bitwise_right_shift_(8)
    is_drawn = hashes.bitwise_and_(2**24 - 1).float().mul_(2.0**-24).lt_(magnitudes)
    return torch.maximum(magnitudes, is_drawn, out=magnitudes).copysign_(x)


def _unless_stale(with_errors: Tensor, errors: Tensor, x: Tensor, bits: int) -> Tensor:
    """Return `with_errors`, but `x` in the blocks whose errors dwarf it."""
    shape = -1, block_of(bits)
    old, new = (one.view(shape).abs().amax(1, keepdim=True) for one in (errors, x))
    stale = old > new * rule.stale_above(bits)
    return torch.where(stale, x.view(shape), with_errors.view(shape)).view_as(x)


def _quantize(
    x: Tensor, sizes: Tensor, known: Tensor, bits: int, residual: Tensor | None, out: Tensor
) -> None:
    blocks = x.view(len(x), -1, block_of(bits))
    peak = blocks.abs().amax(2, keepdim=True)
    bounded = peak < rule.LARGEST_PEAK
    unusable = ~bounded | (peak < rule.SMALLEST_PEAK)
    blocks.masked_fill_(unusable, 0)
    peak.masked_fill_(unusable, 1)
    to_grid = torch.full_like(peak, rule.GRID) / peak  # a number over a tensor rounds twice
    grid = (blocks * to_grid).round_()
    squares = grid.square()
    energy = squares.sum(2, keepdim=True)
    if bits == 2:
        codes = squares.gt_(energy / 64).mul_(rule.LARGE_CODE - 1).add_(1).copysign_(blocks)
    else:
        exact = blocks * (torch.full_like(peak, rule.reach(bits)) / peak)
        codes = (_lifted(exact) if residual is None else exact).round_().add_(0)
    dot = grid.mul_(codes).sum(2, keepdim=True)
    scales = _narrow((energy / dot / to_grid).masked_fill_(unusable, 0))
    if residual is not None:
        errors = blocks.sub_(codes * scales).mul_(sizes.view_as(blocks))
        dropped = ~known[:, :, None] | (scales < rule.MIN_FED_BACK) | (scales > rule.MAX_FED_BACK)
        residual.copy_(_narrow(errors.masked_fill_(dropped, 0)).view(-1))
    levels = codes.view(torch.int32) >> 30 if bits == 2 else codes.add_(2 ** (bits - 1)).int()
    fields = [scales.masked_fill_(~bounded, math.nan).view(len(x), -1), *_packed(levels, bits)]
    torch.cat([one.view(torch.uint8) for one in fields], 1, out=out.view(len(x), -1))


def _shifts(width: int, word: int, like: Tensor) -> Tensor:
    return torch.arange(0, word, width, dtype=torch.int32, device=like.device)[:, None]


def _packed(levels: Tensor, bits: int) -> list[Tensor]:
    planes, low = [], 0
    for width, word in planes_of(bits):
        fields = (levels >> low).bitwise_and_(2**width - 1).view(len(levels), word // width, -1)
        fields.bitwise_left_shift_(_shifts(width, word, levels))
        planes.append(fields.sum(1, dtype=torch.int32).to(_WORDS[word]))
        low += width
    return planes


def _mean(messages: Tensor, rows: int, bits: int) -> Tensor:
    records = messages.view(-1, record_bytes(bits))
    at, low = 2 * ROW // block_of(bits), 0
    scales, levels = records[:, :at].view(torch.bfloat16), None
    for width, word in planes_of(bits):
        words = records[:, at : at + ROW * width // 8].view(_WORDS[word])
        fields = (words[:, None] >> _shifts(width, word, words)).bitwise_and_(2**width - 1)
        fields = fields.view(-1, ROW)
        levels = fields if levels is None else levels.add_(fields, alpha=2**low)
        at, low = at + ROW * width // 8, low + width
    assert levels is not None
    if bits == 2:  # the high bit is the sign
        codes = (levels & 1).mul_(rule.LARGE_CODE - 1).add_(1).mul_(1 - (levels & 2)).float()
    else:
        codes = levels.float().sub_(2 ** (bits - 1))
    shares = scales.float().mul_(rows / len(records))[:, :, None]
    return codes.view(*scales.shape, -1).mul_(shares).view(-1, rows, ROW).sum(0)


class TorchOperations(Operations):
    """Coefficients and small parameters are quantized by `passes`, which may be our kernels."""

    xp = torch
    total = staticmethod(functools.partial(torch.sum, dim=-1, keepdim=True))

    def __init__(self, device: torch.device, passes: TorchPasses) -> None:
        self._device, self.encode, self.decode = device, passes.encode, passes.decode

    def product(self, first: Tensor, second: Tensor) -> Tensor:
        """Return ``first @ second``; with ``out``, a script's autocast leaves it in float32."""
        out = first.new_empty(*first.shape[:-1], second.shape[-1])
        return torch.matmul(first, second, out=out)

    def orthonormalize(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Return an orthonormal basis, and the distance of each row from those before."""
        basis, triangle = torch.linalg.qr(rows.mT)
        norms = triangle.diagonal(0, -2, -1)[..., None]
        return torch.where(norms < 0, -basis.mT, basis.mT), norms.abs()

    def placed(self, array: Any) -> Tensor:
        """Return an array or a tensor on the device."""
        return torch.as_tensor(array).to(self._device)

    def zeros(self, shape: int | tuple[int, ...], dtype: str = "float32") -> Tensor:
        """Return a new tensor."""
        kind = torch.bfloat16 if dtype == "uint16" else getattr(torch, dtype.rpartition(".")[2])
        return torch.zeros(shape, dtype=kind, device=self._device)

    def empty(self, n: int, dtype: str = "float32") -> Tensor:
        """Return a new vector, without a launch."""
        return torch.empty(n, dtype=getattr(torch, dtype), device=self._device)

    def joined(self, pieces: Sequence[Tensor]) -> Tensor:
        """Return a copy of some vectors as one, in float32."""
        return torch.cat(list(pieces), out=pieces[0].new_empty(sum(map(len, pieces)))).float()

    def spread(self, vector: Tensor, pieces: Sequence[Tensor]) -> None:
        """Copy a vector into consecutive pieces."""
        if pieces:
            spread(vector.to(pieces[0].dtype), pieces)

    def select(self, values: Tensor, spans: list[int], code: Code, out: Tensor) -> None:
        """Move the largest entries of each block into a message."""
        out.copy_(blocks.encode(values, _spans(spans, code), code, 0)[0])

    def add(self, values: Tensor, spans: list[int], code: Code, messages: Sequence[Tensor]) -> None:
        """Add the entries of some messages, in their order."""
        valid = blocks.add(values, torch.stack(list(messages)), _spans(spans, code), code)
        self.require(valid, DAMAGED)

    def require(self, condition: Tensor, text: str) -> None:
        """Let the device stop with this text unless a condition holds."""
        assert_later(condition, text)

    def fingerprint(self, stacks: Iterable[Stack]) -> int:
        """Return a checksum that differs between devices that round these shapes differently."""
        crc = 0
        for (_, m, n, *ranks), count in product(stacks, (1, 2)):  # a batch may take other kernels
            rank = max(1, *ranks)
            left, right = (self.placed(random_basis(rank, k)).repeat(count, 1, 1) for k in (m, n))
            x = self.product(left.mT, right).abs_().sqrt_()
            images = self.product(left, x), self.product(right, x.mT)
            for one in self.total(x), *(self.orthonormalize(one)[0] for one in images):
                crc = zlib.crc32(one.cpu().numpy().tobytes(), crc)
        return crc


def _spans(lengths: list[int], code: Code) -> tuple[blocks.Span, ...]:
    starts, places = (accumulate(one, initial=0) for one in (lengths, map(code.nbytes, lengths)))
    return tuple(map(blocks.Span, starts, lengths, places, [0] * len(lengths)))
