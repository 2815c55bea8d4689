"""The NumPy reference of the index codec ``packed``: the same bytes and error texts."""

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import MessageError

_BLOCK, _MAX_WIDTH = 128, 40


def max_bytes(n: int, k: int) -> int:
    """Return the largest size of k positions below n, by the bound of packed_codec.cpp."""
    if k == 0:
        return 0
    return (k * ((n // k).bit_length() + _BLOCK.bit_length()) + 7) // 8 + len(range(0, k, _BLOCK))


def encode(positions: NDArray[np.int64]) -> bytes:
    """Return the directory and the blocks of strictly ascending positions."""
    gaps = np.diff(positions, prepend=-1) - 1
    widths, blocks = [], []
    for first in range(0, gaps.size, _BLOCK):
        block = gaps[first : first + _BLOCK]
        widths.append(max(1, int(block.max()).bit_length()))
        bits = block[:, None] >> np.arange(widths[-1]) & 1
        blocks.append(np.packbits(bits, bitorder="little").tobytes())
    return bytes(widths) + b"".join(blocks)


def decode(data: NDArray[np.uint8], n: int, k: int) -> NDArray[np.int64]:
    """Return k positions below n, or raise MessageError."""
    shapes = _read_directory(data, k)
    bits = np.unpackbits(data[len(shapes) :], bitorder="little")
    blocks, last = [np.empty(0, np.int64)], -1
    for count, width in shapes:
        gaps = bits[: count * width].reshape(count, width) @ (1 << np.arange(width))
        blocks.append(last + np.cumsum(gaps + 1))
        bits, last = bits[count * width :], int(blocks[-1][-1])
        if last >= n:
            raise MessageError(f"indices must be below n = {n}, got {last}")
    return np.concatenate(blocks)


def _read_directory(data: NDArray[np.uint8], k: int) -> list[tuple[int, int]]:
    """Return the number of gaps and their width for each block."""
    blocks = len(range(0, k, _BLOCK))
    if data.size < blocks:
        raise MessageError(
            f"index stream is truncated: the directory takes {blocks} bytes, got {data.size}"
        )
    shapes = []
    for block, width in enumerate(data[:blocks].tolist()):
        if not 1 <= width <= _MAX_WIDTH:
            raise MessageError(
                f"gaps must have 1 to {_MAX_WIDTH} bits, got {width} in block {block}"
            )
        shapes.append((min(_BLOCK, k - block * _BLOCK), width))
    bits = sum(count * width for count, width in shapes)
    if data.size != (expected := blocks + (bits + 7) // 8):
        raise MessageError(f"packed indices must take {expected} bytes, got {data.size}")
    if bits % 8 and data[-1] >> bits % 8:
        raise MessageError("spare bits after the gaps must be zero")
    return shapes
