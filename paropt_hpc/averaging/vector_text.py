"""Long vectors as base64 at the end of a text, a piece at a time so that no third copy exists."""

import binascii
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels.arrays import Array, to_host

_PIECE = 3 << 18  # bytes, which base64 encodes without padding
_MAX_PIECES = 32  # of a vector, in case each addition copies the text


def appended(text: str, vectors: Iterable[Array]) -> str:
    """Return the text with the bytes of each vector, which may be on a GPU."""
    for vector in vectors:
        data = vector.view(np.uint8)
        length = _PIECE * max(1, data.size // (_PIECE * _MAX_PIECES))
        for first in range(0, data.size, length):
            # CPython extends the text where it is, while a join would hold all pieces beside it.
            text += binascii.b2a_base64(
                to_host(data[first : first + length]).data, newline=False
            ).decode()
    return text


def length_of(specs: Sequence[tuple[str, int]]) -> int:
    """Return the characters that vectors of these dtypes and sizes take."""
    return sum(_characters(np.dtype(dtype).itemsize * size) for dtype, size in specs)


def parsed_vectors(text: str, start: int, specs: Sequence[tuple[str, int]]) -> list[NDArray[Any]]:
    """Return the vectors of these dtypes and sizes, which begin at `start`."""
    vectors = [np.empty(size, dtype) for dtype, size in specs]
    for vector in vectors:
        for first in range(0, vector.nbytes, _PIECE):
            piece = vector.view(np.uint8)[first : first + _PIECE]
            end = start + _characters(piece.size)
            piece[:] = np.frombuffer(binascii.a2b_base64(text[start:end]), np.uint8)
            start = end
    return vectors


def _characters(nbytes: int) -> int:
    return 4 * -(-nbytes // 3)
