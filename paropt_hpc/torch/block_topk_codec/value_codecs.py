"""The value types of a message in plain PyTorch, with the bits of `paropt_hpc.kernels.reference`.

Each row holds the finite values of one record.
"""

import torch
from torch import Tensor
from torch.nn.functional import pad

from paropt_hpc.kernels.quantize import ValueType

_GROUP = 256  # values that share a scale
_FLOATS = {
    ValueType.FLOAT32: torch.float32,
    ValueType.FLOAT16: torch.float16,
    ValueType.BFLOAT16: torch.bfloat16,
}
_WIDTHS = {ValueType.INT8: 8, ValueType.QSGD4: 4, ValueType.SIGN: 1, ValueType.TWO_BIT: 2}
_MAX_FLOAT32, _MAX_BFLOAT16 = torch.finfo(torch.float32).max, torch.finfo(torch.bfloat16).max


def encode(values: Tensor, kind: ValueType, seeds: Tensor) -> Tensor:
    """Return the bytes of each row; `seeds` has one int64 for each."""
    if kind in _FLOATS:
        most = torch.finfo(_FLOATS[kind]).max
        return values.clamp(-most, most).to(_FLOATS[kind]).view(torch.uint8)
    rows, k = values.shape
    x = pad(values, (0, -k % _GROUP)).view(rows, -1, _GROUP)
    sizes = torch.arange(k, 0, -_GROUP, device=x.device).clamp(max=_GROUP).float()[:, None]
    if kind == ValueType.SIGN:
        scales, codes = _mean_magnitudes(x, sizes), x.signbit()
    elif kind == ValueType.TWO_BIT:
        scales, large = _two_magnitudes(x, sizes)
        codes = large.byte() | x.signbit().byte() << 1
    elif kind == ValueType.INT8:
        scales, codes = _steps(x, 127, 1)
    else:
        scales, steps = _steps(x, 7, 4096)
        codes = (steps + _random_units(seeds, x.shape[1])) >> 12 & 15
    codes = packed(codes.byte().view(rows, -1)[:, :k], _WIDTHS[kind])
    return torch.cat([scales.view(rows, -1).view(torch.uint8), codes], 1)


def decode(data: Tensor, kind: ValueType, k: int) -> Tensor:
    """Return the k values of each row of bytes."""
    if kind in _FLOATS:
        return _as(data, _FLOATS[kind]).float()
    at = 4 * -(-k // _GROUP)
    words = _as(data[:, :at], torch.int32)[:, :, None].expand(-1, -1, min(k, _GROUP))
    scales, codes = words.flatten(1)[:, :k], unpacked(data[:, at:], _WIDTHS[kind], k)
    if kind == ValueType.INT8:
        return codes.view(torch.int8) * scales.view(torch.float32)
    if kind == ValueType.QSGD4:
        return ((codes.view(torch.int8) ^ 8) - 8) * scales.view(torch.float32)
    if kind == ValueType.TWO_BIT:
        scales, codes = torch.where(codes & 1 > 0, scales & -0x10000, scales << 16), codes >> 1
    return (scales ^ codes.int() << 31).view(torch.float32)


def packed(codes: Tensor, width: int) -> Tensor:
    """Join the codes of each row into bytes, the first in the lowest bits."""
    shifts = torch.arange(0, 8, width, dtype=torch.uint8, device=codes.device)
    codes = pad(codes, (0, -codes.shape[1] % len(shifts))).unflatten(1, (-1, len(shifts)))
    return (codes << shifts).sum(2, dtype=torch.uint8)


def unpacked(data: Tensor, width: int, count: int) -> Tensor:
    """Return the first codes of each row of bytes."""
    shifts = torch.arange(0, 8, width, dtype=torch.uint8, device=data.device)
    return (data[:, :, None] >> shifts & 2**width - 1).flatten(1)[:, :count]


def _as(data: Tensor, dtype: torch.dtype) -> Tensor:
    return data.flatten().clone().view(dtype).view(len(data), -1)  # the copy is aligned


def _steps(x: Tensor, most: int, unit: int) -> tuple[Tensor, Tensor]:
    """Return the scales of groups, and the values in whole units of scale / `unit`."""
    peaks = x.abs().amax(2, keepdim=True)
    scales = peaks / torch.full_like(peaks, most)  # by a number, a GPU would multiply instead
    scales = (scales.view(torch.int32) - (scales * most).isinf().int()).view(torch.float32)
    scales = scales * (scales >= (2.0**-110 if unit > 1 else 2.0**-126))
    by = torch.where(scales > 0, torch.full_like(scales, unit) / scales, 0)
    return scales, (x * by).round().int()


def _two_magnitudes(x: Tensor, sizes: Tensor) -> tuple[Tensor, Tensor]:
    """Return the means of the small and of the large magnitudes of groups, and which are large."""
    magnitudes = x.abs()
    most = magnitudes.amax(2, keepdim=True)
    by = torch.ones_like(most).masked_fill_(most >= 2.0**119, 2.0**-8)  # keeps the sums finite
    scaled = magnitudes * by
    total = _sums(scaled)
    means = total / (sizes * by)
    large = magnitudes > means + (most - means) / 8
    small, found = _sums(scaled * ~large), large.sum(2, keepdim=True, dtype=torch.float32)
    numbers = torch.cat([sizes - found, found], 2).clamp(min=1)
    levels = torch.cat([small, total - small], 2) / (numbers * by)
    return levels.clamp(max=_MAX_BFLOAT16).bfloat16(), large


def _mean_magnitudes(x: Tensor, sizes: Tensor) -> Tensor:
    means, small = (_sums(x.abs() * by) / sizes for by in (1.0, 2.0**-8))
    return torch.where(means.isinf(), (small * 2.0**8).clamp(max=_MAX_FLOAT32), means)


def _sums(magnitudes: Tensor) -> Tensor:
    """Add in the order of the native kernel: 16 partial sums, and then these in pairs."""
    sums, *rows = magnitudes.chunk(16, 2)
    for row in rows:
        sums = sums + row
    while sums.shape[2] > 1:
        sums = torch.add(*sums.chunk(2, 2))
    return sums


def _random_units(seeds: Tensor, groups: int) -> Tensor:
    """Return integers in [0, 4096). Products wrap, and masks make the shifts logical."""
    numbers = torch.arange(1, groups + 1, device=seeds.device)
    x = seeds[:, None] + numbers * signed(0x9E3779B97F4A7C15)
    x = (x ^ x >> 30 & 2**34 - 1) * signed(0xBF58476D1CE4E5B9)
    x = (x ^ x >> 27 & 2**37 - 1) * signed(0x94D049BB133111EB)
    first, word = (x ^ x >> 31 & 2**33 - 1) >> 32, 2**32 - 1
    y = first[:, :, None] + torch.arange(_GROUP // 2, device=seeds.device) * 0x9E3779B9 & word
    y = (y ^ y >> 16) * 0x85EBCA6B & word
    y = (y ^ y >> 13) * 0xC2B2AE35 & word
    y = y ^ y >> 16
    return torch.stack([y >> 4 & 0xFFF, y >> 20], 3).flatten(2).int()


def signed(number: int) -> int:
    """Return the int64 that has the lowest 64 bits of a number."""
    return (number + 2**63) % 2**64 - 2**63
