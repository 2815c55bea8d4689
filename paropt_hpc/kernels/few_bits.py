"""Gradients in 2 to 8 bits that converge nearly as whole ones do: three fused passes.

Every rank has a *residual*, the error of its last message, and the running *square* of the mean
gradient, which is equal on all ranks. The *size* of an entry is the root of its square.
With ``Q`` for the quantiser::

    encode:   x = (gradient + residual) / size;       out = Q(x);  residual = (x - out) * size
    combine:  x = mean(messages) + residual / size;   out = Q(x);  residual = (x - out) * size
    decode:   gradient = mean(messages) * size;       square += rate * (gradient**2 - square)

Dividing by the size spreads the error as Adam spreads its steps; an equal error everywhere would
drown the small entries. ``Q`` rounds a block of 128 entries (64 at two bits) to whole numbers ``c``
times the scale ``<x, x> / <x, c>``, that of DRIVE [1]_. Unlike the scale of least squares it does
not shrink the block, so that error feedback [2]_ delays no part of a gradient.

A residual belongs to the gradients that follow only if they are like its own. So a block drops a
residual that dwarfs its new entries, as after a much larger loss. Without any residual (None), no
part of one gradient reaches another. An entry far below its neighbours would then always round to
0 and never learn, so it becomes ±1 with the probability of its magnitude, as in QSGD [3]_. The draw
is a hash of its bits: equal gradients get equal codes, and zeros stay zeros.

An outlier or a NaN leaves no lasting trace: its block keeps no residual, and the square grows by a
bounded factor, or not at all. A block with an entry that is not finite decodes to NaN.

Residual and square are uint16 arrays with the bits of bfloat16 numbers. They start as zeros, and
have `padded` entries. docs/reference/message-format.md describes the bytes.

References
----------
.. [1] S. Vargaftik et al., "DRIVE: one-bit distributed mean estimation", NeurIPS 2021.
.. [2] S. P. Karimireddy et al., "Error feedback fixes SignSGD and other gradient compression
   schemes", ICML 2019.
.. [3] D. Alistarh et al., "QSGD: Communication-efficient SGD via gradient quantization and
   encoding", NeurIPS 2017.
"""

import math
from collections.abc import Sequence
from typing import Any

import ml_dtypes
import numpy as np

from paropt_hpc._util.integers import as_int
from paropt_hpc.errors import MessageError
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.gpu import module as gpu
from paropt_hpc.kernels.memory import HOST, Memory, memory_of
from paropt_hpc.kernels.reference.few_bits import BITS, ROW, record_bytes
from paropt_hpc.kernels.tensors import takes_tensors

__all__ = ["BITS", "ROW", "combine", "decode", "encode", "nbytes", "padded"]

_GRADIENTS: tuple[np.dtype[Any], ...] = tuple(map(np.dtype, ("f4", "f8", "f2", ml_dtypes.bfloat16)))
_HALVES, _BYTES = (np.dtype(np.uint16),), (np.dtype(np.uint8),)
_WORD = 4  # a range of a message may begin at any record


def padded(n: int) -> int:
    """Return the length of the state for n entries: whole rows of `ROW` entries."""
    if type(n) is not int:
        n = as_int(n)
    return -(-n // ROW) * ROW


def nbytes(n: int, bits: int) -> int:
    """Return the size of the message for n entries; that of some rows is a slice of it."""
    if bits not in BITS:
        raise ValueError(f"bits must be 2, 3, 4 or 8, got {bits!r}")
    return padded(n) // ROW * record_bytes(int(bits))


@takes_tensors
def encode(
    gradient: Array | Sequence[Array], residual: Array | None, square: Array, bits: int, out: Array
) -> None:
    """Write the message of a gradient, and update the residual.

    Parameters
    ----------
    gradient : ndarray, shape (n,), float32, float64, float16 or bfloat16
        Not modified; float64 is read as float32. On the host it may also be a list of such pieces,
        which count as one vector.
    residual : ndarray, shape (padded(n),), uint16, or None
        The rounding error of this rank's last message, as the bits of bfloat16 numbers. Start with
        zeros. It is added to the gradient, and overwritten with the new error. None means no error
        feedback.
    square : ndarray, shape (padded(n),), uint16
        The running second moment of the mean gradient, by whose root each entry is divided before
        it is rounded. Start with zeros; `decode` updates it.
    bits : {2, 3, 4, 8}
        Bits for each entry.
    out : ndarray, shape (nbytes(n, bits),), uint8
        Overwritten with the message.
    """
    bits = as_int(bits)
    if (cuda := _fast_path(square, bits)) and cuda.try_few_bits_encode(
        gradient, residual, square, bits, out
    ):
        return
    memory, pieces, squares = _checked_pieces(gradient, square, writable=False)
    errors, records = _checked_outputs(memory, residual, squares, bits, out)
    for piece in pieces:
        memory.check_separate("gradient", piece, "out", records)
    if squares.size:
        memory.kernels().few_bits_encode(pieces, errors, squares, bits, records)


@takes_tensors
def combine(messages: Array, residual: Array | None, square: Array, bits: int, out: Array) -> None:
    """Write the message of the mean of several, and update the residual of their owner.

    With more than two ranks, each rank owns a range of the gradient and calls this for that range.

    Parameters
    ----------
    messages : ndarray, uint8
        One or more messages of the size of `out`, one after the other.
    residual : ndarray, shape (padded(n),), uint16, or None
        The rounding error of the owner's last mean, apart from that of `encode`. It is updated.
    square : ndarray, shape (padded(n),), uint16
        The running second moment of the same range, as in `encode`.
    bits : {2, 3, 4, 8}
        Bits for each entry.
    out : ndarray, shape (nbytes(n, bits),), uint8
        Overwritten with the message of the mean.

    Raises
    ------
    MessageError
        `messages` has another length.
    """
    bits = as_int(bits)
    memory = memory_of(square)
    squares = memory.check_array("square", square, _HALVES)
    memory.check_array("square", squares, _HALVES, length=padded(squares.size))
    errors, records = _checked_outputs(memory, residual, squares, bits, out)
    arrived = _checked_messages(memory, messages, records.size)
    memory.check_separate("messages", arrived, "out", records)
    if squares.size:
        memory.kernels().few_bits_combine(arrived, errors, squares, bits, records)


@takes_tensors
def decode(
    messages: Array,
    square: Array,
    bits: int,
    rate: float,
    gradient: Array | Sequence[Array],
    *,
    surge: float = math.inf,
) -> None:
    """Overwrite `gradient` with the mean of the messages, and update the second moment.

    Parameters
    ----------
    messages : ndarray, uint8
        One or more messages, one after the other. Any bytes of the right length decode.
    square : ndarray, shape (padded(n),), uint16
        The running second moment with which they were encoded. It is updated.
    bits : {2, 3, 4, 8}
        As passed to `encode`.
    rate : float
        The weight of this step in the running second moment, from 0 to 1.
    gradient : ndarray, shape (n,), float32, float64, float16 or bfloat16
        Overwritten with the mean; float16 saturates at 65504. On the host it may also be a list of
        such pieces.
    surge : float
        If the entries of a row are in the mean more than this many times their sizes, the excess
        raises all its squares alike. Otherwise one large batch would imprint its pattern on them,
        and later gradients would be rounded badly. All ranks must pass the same number.

    Raises
    ------
    MessageError
        `messages` is not one or more messages for this gradient.
    """
    bits = as_int(bits)
    if not 0 <= rate <= 1:
        raise ValueError(f"rate must be in [0, 1], got {rate}")
    if not surge > 0:
        raise ValueError(f"surge must be positive, got {surge}")
    if (cuda := _fast_path(square, bits)) and cuda.try_few_bits_decode(
        messages, square, bits, rate, gradient, surge
    ):
        return
    memory, pieces, squares = _checked_pieces(gradient, square, writable=True)
    arrived = _checked_messages(memory, messages, nbytes(squares.size, bits))
    for piece in pieces:
        memory.check_separate("gradient", piece, "messages", arrived)
    if squares.size:
        memory.kernels().few_bits_decode(arrived, squares, bits, rate, pieces, surge)


def _fast_path(square: Array, bits: int) -> Any:
    """Return the CUDA module if its own checks, which are much faster, may apply."""
    return (
        type(square) is not np.ndarray
        and type(bits) is int
        and bits in BITS
        and gpu.fast_path(square)
    )


def _checked_pieces(
    gradient: Any, square: Array, *, writable: bool
) -> tuple[Memory, list[Any], Any]:
    """Return the memory, and the arrays as its checks describe them; so do the next two.

    Such a description does not keep an array on a GPU alive.
    """
    memory, pieces = memory_of(square), []
    dtypes, n = _GRADIENTS, 0
    for piece in gradient if isinstance(gradient, list | tuple) else [gradient]:
        pieces.append(view := memory.check_array("gradient", piece, dtypes, writable=writable))
        dtypes, n = (view.dtype,), n + view.size
    if memory is not HOST and len(pieces) != 1:
        raise ValueError(f"a gradient on a GPU must be one array, got {len(pieces)}; join them")
    square = memory.check_array("square", square, _HALVES, writable=writable, length=padded(n))
    return memory, pieces, square


def _checked_outputs(
    memory: Memory, residual: Array | None, square: Array, bits: int, out: Array
) -> tuple[Any, Any]:
    size = nbytes(square.size, bits)
    out = memory.check_array("out", out, _BYTES, writable=True, length=size, word=_WORD)
    if residual is not None:
        residual = memory.check_array(
            "residual", residual, _HALVES, writable=True, length=square.size
        )
        memory.check_separate("residual", residual, "square", square)
    return residual, out


def _checked_messages(memory: Memory, messages: Array, each: int) -> Any:
    messages = memory.check_array("messages", messages, _BYTES, word=_WORD)
    size = messages.size
    if (size % each or not size) if each else size:
        raise MessageError(f"messages must have {each} bytes each, got {size} in all")
    return messages
