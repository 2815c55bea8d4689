"""zlib's CRC-32 of bytes on a device, of which only the result leaves it.

Without its first and last inversion a CRC is linear: it is the XOR of what each byte contributes,
and that depends only on the byte and on its distance from the end [1]_. So rows of bytes are looked
up in a table and folded, and so are the results, until one is left.

References
----------
.. [1] M. Kounavis and F. Berry, "Novel table lookup-based algorithms for high-performance CRC
   generation", IEEE Transactions on Computers 57(11), 2008.
"""

import functools

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from paropt_hpc.torch.periodic_sync.device import transfers

_Words = NDArray[np.uint32]

_POLYNOMIAL, _ONE, _ONES = 0xEDB88320, 0x80000000, 0xFFFFFFFF  # the highest bit stands for x**0
_ROW = 256  # bytes
_CHUNK = 1 << 23  # bytes, whose temporaries take 12 times as much


def linear_part(data: Tensor) -> Tensor:
    """Return the CRC of some bytes without its inversions, as one int32 on their device."""
    unit, span = 1, 1  # bytes of a piece of data, and the bytes of the input that it stands for
    while unit == 1 or len(data) > unit:
        table = _table(unit, span, data.device)
        head = (len(data) - 1) % _ROW + 1  # zeros in front contribute nothing
        first = torch.cat([data.new_zeros(_ROW - head), data[:head]])
        chunks = [first, *(data[head:].split(_CHUNK) if len(data) > head else ())]
        data = torch.cat([_folded(chunk, table) for chunk in chunks]).view(torch.uint8)
        unit, span = 4, span * _ROW // unit
    return data.view(torch.int32)


def completed(linear: int, nbytes: int) -> int:
    """Return the CRC of so many bytes from its `linear_part`."""
    return linear & _ONES ^ int(_product(np.array([_ONES], np.uint32), _shift(nbytes))[0]) ^ _ONES


def _folded(data: Tensor, table: Tensor) -> Tensor:
    places = torch.arange(0, 256 * _ROW, 256, dtype=torch.int32, device=data.device)
    words = table.index_select(0, (data.view(-1, _ROW) + places).view(-1)).view(-1, _ROW)
    while words.shape[1] > 1:
        words = torch.bitwise_xor(*words.chunk(2, 1))
    return words.view(-1)


@functools.cache
def _table(unit: int, span: int, device: torch.device) -> Tensor:
    """Return what each value at each place of a row contributes to the CRC of the row."""
    values = np.arange(256, dtype=np.uint32) << 8 * np.arange(unit, dtype=np.uint32)[:, None]
    rows = [_product(values, _shift(1)) if unit == 1 else values]
    while len(rows) < _ROW // unit:
        rows.append(_product(rows[-1], _shift(span)))
    table = torch.from_numpy(np.concatenate(rows[::-1], None).view(np.int32))
    return transfers.moved([table], device)[0]


@functools.lru_cache(maxsize=1024)
def _shift(nbytes: int) -> int:
    """Return the factor by which so many further bytes multiply a CRC."""
    if nbytes <= 1:
        return _ONE >> 8 * nbytes
    half = np.array([_shift(nbytes // 2)], np.uint32)
    return int(_product(half, _shift(nbytes - nbytes // 2))[0])


def _product(words: _Words, factor: int) -> _Words:
    """Multiply polynomials modulo that of the CRC."""
    total = np.zeros_like(words)
    for power in range(32):
        if factor & _ONE >> power:
            total ^= words
        words = words >> 1 ^ (words & 1) * np.uint32(_POLYNOMIAL)
    return total
