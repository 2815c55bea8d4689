"""The structs of ``csrc/cuda/low_rank_tables.cuh`` and ``low_rank_messages.cu``, field by field."""

from collections.abc import Iterator, Sequence
from ctypes import Structure, c_float, c_uint64
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from paropt_hpc.exchange.low_rank.matrices import Matrices
from paropt_hpc.exchange.low_rank.plan import Stack
from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.kernels.subspace import SEGMENT
from paropt_hpc.torch.compression.chunks import MAX_PIECES
from paropt_hpc.torch.compression.cuda.passes import LETTERS, address

_NOTES, _ALIGNMENT = 6, 32  # in float32 entries
_PerPiece = c_uint64 * MAX_PIECES


def _words(names: str) -> list[tuple[str, Any]]:
    return [(name, c_uint64) for name in names.split()]


class Gradient(Structure):
    """Pieces that count as one vector."""

    _fields_ = ("type", c_uint64), ("starts", _PerPiece), ("pieces", _PerPiece)


class Call(Structure):
    """The argument of the kernels for matrices."""

    _fields_ = (
        *_words("matrices small_rows matrix_count small_count checksum_at"),
        *_words("small coefficients flags residual held workspace equal"),
        ("gradient", Gradient),
        *_words("stage is_late"),
        ("ranks", c_float),
        ("rate", c_float),
    )


class Stream(Structure):
    """A vector and its records."""

    _fields_ = _words("values starts bounds offsets records first count")


class Transfer(Structure):
    """The argument of the kernels for messages."""

    _fields_ = (
        ("streams", Stream * 4),
        *_words("shards kept arrived senders stride skipped out origin intact"),
    )


class MatrixTable(NamedTuple):
    """A row for each matrix of a chunk; the tiles of all, and the entries of their workspace."""

    rows: NDArray[np.int64]
    tiles: int
    workspace: int


def matrix_table(stacks: Sequence[Matrices]) -> MatrixTable:
    """Describe matrices whose state is in contiguous tensors."""
    rows, firsts, end = [], np.zeros(4, np.int64), 0
    for matrices in stacks:
        stack = matrices.stack
        down, across = -(-stack.rows // SEGMENT), -(-stack.columns // SEGMENT)
        lengths = [n + -n % _ALIGNMENT for n in _workspace(stack, down, across)]
        for number, start in enumerate(stack.starts):
            *places, end = accumulate(lengths, initial=end)
            rows.append([*_state(matrices, number), start, *firsts, *places])
            firsts += stack.entries, stack.coefficients, stack.flags, down * across
    return MatrixTable(np.array(rows, np.int64), int(firsts[-1]), end)


def gradient_of(pieces: Sequence[Tensor]) -> Gradient:
    """Describe up to `MAX_PIECES` vectors of one type."""
    if not pieces:
        return Gradient()
    *starts, end = accumulate(map(len, pieces), initial=0)
    starts += [end] * (MAX_PIECES - len(pieces))
    return Gradient(ord(LETTERS[pieces[0].dtype]), tuple(starts), tuple(map(address, pieces)))


def small_rows(small: Sequence[slice]) -> NDArray[np.int64]:
    """Return the start and the length of each row of the small parameters."""
    rows = [
        (at, min(ROW, one.stop - at)) for one in small for at in range(one.start, one.stop, ROW)
    ]
    return np.array(rows, np.int64)


def _state(matrices: Matrices, number: int) -> Iterator[int]:
    for side in matrices.rows, matrices.columns:
        _, rank, n = side.basis.shape
        arrays = side.pattern, side.unit, side.change, side.idle, side.basis, side.images
        yield from (n, rank, *(one[number].data_ptr() for one in arrays))
    for one in matrices.level, matrices.usable, matrices.holding, *matrices.usual:
        yield one[number].data_ptr()


def _workspace(stack: Stack, down: int, across: int) -> tuple[int, ...]:
    """Return the lengths of a matrix's notes, magnitudes, projections, images and partial sums."""
    _, m, n, left, right = stack
    images = left * m + right * n
    of_tiles = max(left, right, 1) * (across * m + down * n)
    of_segments = (down + across) * (left + right) ** 2
    reflections = 4 * images  # two arrays of float64, in the place of the partial sums
    return _NOTES, m + n, stack.coefficients, images, max(of_tiles, of_segments, reflections)
