"""Arrays in 4 bits, as their change from a reference that the sender and its receivers hold.

For each block of 128 entries, with ``Q`` for the quantizer of `paropt_hpc.kernels.few_bits`::

    x = source + error             without an error that is about as large as the source
    copy = 0                       if x has no more energy than x - copy
    copy += Q(x - copy)
    error = x - copy               or 0 after a spike, a source that dwarfs the old reference vector
    copy = error = 0               where the source is zero

With `keeps_errors`, neither a large error nor that of a spike is dropped, nor that of an entry
which has been rounded to zero. That is for parameters, which go on from the rounded mean, and would
lack it for good.

A block without a negative entry gets *floors* if the reference vector of a small entry would be off
by a factor of two. Its codes that lead below zero then stand for fractions of a step, so positive
entries stay positive. A block of zeros *rests*: it counts as zero, but keeps its reference vector
and its error.

Only `apply` changes a state. The others read the reference vectors as they would be after it, and
write the next error and the next running square to spare vectors. So a step can be dropped once its
mean has proved not to be finite. A block with such an entry decodes to NaN, and `apply` skips it.

Sources, targets and reference vectors are all float32 or all float64, and errors have the upper
halves of such floats. Reference vectors, errors and squares start as zeros, and have whole rows. No
two vectors overlap. All are on the host, where a source or a target may be an ArrayList, or all are
on one GPU. docs/reference/message-format.md describes the bytes.
"""

import math
from typing import Any

from paropt_hpc.kernels import reference
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.arrays import Array, on_the_host
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.memory import memory_of
from paropt_hpc.kernels.reference.delta import ZERO_LEVEL, Senders, record_bytes
from paropt_hpc.kernels.reference.few_bits import ROW


def nbytes(n: int, dtype: Any) -> int:
    """Return the size of the message for n entries; that of some rows is a slice of it."""
    return -(-n // ROW) * record_bytes(dtype)


def encode(
    source: Vector,
    copy: Array,
    error: Array,
    square: Array,
    out: Array,
    new_error: Array,
    first: int = 0,
    *,
    keeps_errors: bool = False,
) -> None:
    """Write the message of a source from its entry `first` on, and what that misses."""
    if not square.size:
        return
    encoder = copy, error, square, out, new_error
    if _is_native(kernels := memory_of(square).kernels()):
        kernels.delta_encode(source, *encoder, first, keeps_errors=keeps_errors)
    else:
        kernels.delta_encode(_part_of(source, first, square), *encoder, keeps_errors=keeps_errors)


def combine(
    senders: Senders,
    copy: Array,
    error: Array,
    square: Array,
    out: Array,
    new_error: Array,
    *,
    keeps_errors: bool = False,
) -> None:
    """Do the same for the mean of the senders' changed references, as the owner of these rows."""
    if square.size:
        encoder = copy, error, square, out, new_error
        memory_of(square).kernels().delta_combine(senders, *encoder, keeps_errors=keeps_errors)


def decode(
    senders: Senders,
    square: Array,
    rate: float,
    surge: float,
    new_square: Array,
    target: Vector,
    first: int = 0,
) -> float:
    """Write that mean to `target`, and move the square as `few_bits.decode` does.

    Any bytes of the right length decode. The result bounds the first entries of all blocks, and is
    infinite if one is NaN, or if the kernels do not tell. It is 0 on a GPU, which tells its step.
    """
    if not square.size:
        return 0.0
    squares = square, rate, surge, new_square
    if _is_native(kernels := memory_of(square).kernels()):
        return float(kernels.delta_decode(senders, *squares, target, first))
    kernels.delta_decode(senders, *squares, _part_of(target, first, square))
    return math.inf if kernels is reference else 0.0


def apply(message: Array, square: Array, copy: Array) -> None:
    """Change a reference vector by a message, given the square with which that was encoded."""
    if square.size:
        memory_of(square).kernels().delta_apply(message, square, copy)


def write_zero_delta(out: Array, dtype: Any) -> None:
    """Write the message that leaves a reference vector as it is: all scales and codes are 0."""
    with on_the_host(out) as message:
        records = message.reshape(out.size // record_bytes(dtype), record_bytes(dtype))
        records[:, : -ROW // 2] = 0
        records[:, -ROW // 2 :] = 0x11 * ZERO_LEVEL


def energies(samples: Array, arrays: Array, count: int, extra: float) -> Array:
    """Return the energies of the deltas of `count` arrays, those of their values, and `extra`.

    `samples` is float64 on the host, with a row for each of several steps, and `arrays` has the
    array of each column. A column that is not finite, such as a masked entry, counts for nothing.
    """
    return implementation().delta_energies(samples, arrays, count, extra)


def _is_native(kernels: Any) -> bool:
    return hasattr(kernels, "quantized_kernels")


def _part_of(vector: Array, first: int, square: Array) -> Array:
    is_whole = first == 0 and vector.size <= square.size
    return vector if is_whole else vector[first : first + square.size]
