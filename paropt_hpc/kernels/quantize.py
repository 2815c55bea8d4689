"""Quantise the values of a sparse message or a dense vector, and return the rounding error.

``docs/reference/message-format.md`` describes the bytes.
"""

import enum
import operator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import as_int
from paropt_hpc.errors import MessageError
from paropt_hpc.kernels.backend import fast_path
from paropt_hpc.kernels.memory import MAX_ENTRIES, memory_of, prefix
from paropt_hpc.kernels.tensors import takes_tensors

__all__ = ["Quantized", "ValueType", "decode", "encode", "encoded_bytes"]

_FLOAT32, _UINT8 = np.dtype(np.float32), np.dtype(np.uint8)
_GROUP = 256
_BITS = (0, 32, 64, 16, 16, 8, 4, 1, 2)


class ValueType(enum.IntEnum):
    """The encoding of a value; the numbers are part of the message format."""

    FLOAT32 = 1
    FLOAT64 = 2
    #: rounded to nearest; a finite value beyond the range becomes the largest finite number
    FLOAT16 = 3
    #: as FLOAT16
    BFLOAT16 = 4
    #: rounded to the nearest of 255 steps; 256 values share a scale
    INT8 = 5
    #: rounded at random to one of 15 steps, without bias; 256 values share a scale
    QSGD4 = 6
    #: the sign; 256 values share a magnitude, their mean
    SIGN = 7
    #: the sign, and one bit for a small or a large magnitude; 256 values share the means of both
    TWO_BIT = 8


_BY_NAME = {kind.name.lower(): kind for kind in ValueType}


class Quantized(NamedTuple):
    """Encoded values."""

    #: the bytes, uint8
    data: NDArray[np.uint8]
    #: how they are encoded
    type: ValueType
    #: number of values
    size: int
    #: how many finite values were beyond the range of float16 or bfloat16
    saturated: int
    #: how many values were infinite or NaN
    nonfinite: int


def resolve(value_type: ValueType | str) -> ValueType:
    """Return the value type with this name in lower case."""
    if type(value_type) is ValueType:
        return value_type
    found = _BY_NAME.get(value_type) if isinstance(value_type, str) else None
    if found is None:
        raise ValueError(f"value_type must be one of {', '.join(_BY_NAME)}, got {value_type!r}")
    return found


def encoded_bytes(value_type: ValueType | str, count: int) -> int:
    """Return the size of `count` encoded values in bytes."""
    found, count = resolve(value_type), operator.index(as_int(count))
    if not 0 <= count <= MAX_ENTRIES:
        raise ValueError(f"count must be in [0, 2**40], got {count}")
    scales = -(-count // _GROUP) * 4 if found >= ValueType.INT8 else 0
    return scales + -(-count * _BITS[found] // 8)


@takes_tensors
def encode(
    values: NDArray[np.float32],
    value_type: ValueType | str,
    residual: NDArray[np.float32] | None = None,
    *,
    seed: int = 0,
    out: NDArray[np.uint8] | None = None,
) -> Quantized:
    """Encode values, or residual + values with error feedback.

    Parameters
    ----------
    values : ndarray, shape (count,), float32
        Never modified.
    value_type : ValueType or str
        Any but float32 and float64.
    residual : ndarray, shape (count,), float32, optional
        Overwritten by (residual + values) - decoded, in float32 arithmetic. The subtraction is
        exact for both 16-bit types unless a value saturates; otherwise it is rounded once. For the
        values of a sparse message pass zeros, and add the result to the residual at their indices.
    seed : int
        Of the random rounding of ``qsgd4``, modulo 2**64; must differ between steps and between
        ranks. The mean of a value over all seeds is exact to 2**-13 of a step.
    out : ndarray, uint8, optional
        At least ``encoded_bytes(value_type, count)`` bytes.

    Returns
    -------
    Quantized
        The bytes (a view of `out` if given), and how many values saturated or are not finite.

    Notes
    -----
    Infinite and NaN values stay non-finite as float16 and bfloat16. With the other types all 256
    values that share their scale become NaN, so that every receiver notices. The residual keeps
    the finite ones of these values unchanged, and 0 in place of the others.

    References
    ----------
    .. [1] D. Alistarh et al., "QSGD: communication-efficient SGD via gradient quantization and
       encoding", NeurIPS 2017 (``qsgd4``, with the largest magnitude as the norm).
    .. [2] S. P. Karimireddy et al., "Error feedback fixes SignSGD and other gradient compression
       schemes", ICML 2019 (``sign``).
    .. [3] A. Sarfi et al., "Communication efficient LLM pre-training with SparseLoCo",
       arXiv:2508.15706 (``two_bit``).
    """
    found = resolve(value_type)
    seed = operator.index(as_int(seed))
    if residual is None and seed == 0 and (native := fast_path(values, out)):
        assert out is not None
        if done := native.try_quantize(values, found, out):
            return Quantized(out[: done[0]], found, values.size, done[1], done[2])
    if found <= ValueType.FLOAT64:
        raise ValueError(
            f"value_type must be a quantised type, got {found.name.lower()}; send plain values "
            "unencoded"
        )
    memory = memory_of(values)
    count = memory.check_array("values", values, (_FLOAT32,)).size
    if residual is not None:
        memory.check_array("residual", residual, (_FLOAT32,), writable=True, length=count)
        memory.check_separate("residual", residual, "values", values)
    size = encoded_bytes(found, count)
    if out is None:
        out = memory.empty(size, np.uint8)
    capacity = memory.check_array("out", out, (_UINT8,), writable=True).size
    if capacity < size:
        raise ValueError(f"out must have at least {size} bytes, got {capacity}")
    memory.check_separate("out", out, "values", values)
    if residual is not None:
        memory.check_separate("out", out, "residual", residual)
    data, seed = prefix(out, size), seed % 2**64
    counts = memory.kernels().quantize(values, residual, int(found), seed, data)
    return Quantized(data, found, count, *counts)


@takes_tensors
def decode(
    data: Any, value_type: ValueType | str, count: int, out: NDArray[np.float32] | None = None
) -> NDArray[np.float32]:
    """Decode `count` values from exactly the bytes of `encode`.

    Parameters
    ----------
    data : bytes-like or ndarray of uint8
        Not trusted.
    value_type : ValueType or str
        As passed to `encode`.
    count : int
        Number of values.
    out : ndarray, shape (count,), float32, optional
        Overwritten. Default: a new array.

    Returns
    -------
    ndarray, shape (count,), float32

    Raises
    ------
    MessageError
        If the number of bytes is wrong, or spare bits are set.
    """
    found = resolve(value_type)
    if found is ValueType.FLOAT64:
        raise ValueError("value_type must be one that decodes to float32, got float64")
    count = as_int(count)
    memory = memory_of(data if out is None else out)
    data = memory.to_bytes("data", data)
    got, size = memory.check_array("data", data, (_UINT8,)).size, encoded_bytes(found, count)
    if got != size:  # before memory is allocated for a count that may be wrong
        raise MessageError(f"{count} values must take {size} bytes, got {got}")
    if out is None:
        out = memory.empty(count, np.float32)
    memory.check_array("out", out, (_FLOAT32,), writable=True, length=count)
    memory.check_separate("out", out, "data", data)
    memory.kernels().dequantize(data, int(found), out)
    return out
