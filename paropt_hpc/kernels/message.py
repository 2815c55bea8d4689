"""Messages: one vector, sparse or whole, as bytes, with a header that lets a receiver check them.

``docs/reference/message-format.md`` describes the bytes. They are not trusted: for any bytes, these
functions return what a sender encoded or raise MessageError.
"""

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels import index_codec, quantize
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.index_codec import Codec
from paropt_hpc.kernels.index_sorting import in_order, without_tensor
from paropt_hpc.kernels.memory import (
    FLOATS,
    Memory,
    check_array,
    check_counts,
    check_separate,
    checked_out,
    index_dtype,
    memory_of,
    prefix,
)
from paropt_hpc.kernels.quantize import Quantized, ValueType
from paropt_hpc.kernels.tensors import takes_tensors

__all__ = [
    "HEADER_BYTES",
    "Decoded",
    "Header",
    "decode",
    "decode_add",
    "decode_merge",
    "decode_sum",
    "encode",
    "header",
    "max_bytes",
    "max_bytes_up_to",
]

HEADER_BYTES = 40
_PLAIN = {np.dtype(np.float32): ValueType.FLOAT32, np.dtype(np.float64): ValueType.FLOAT64}
_UINT8 = np.dtype(np.uint8)


class Header(NamedTuple):
    """The header of a message."""

    #: version of the message format
    version: int
    #: how the indices are encoded
    codec: Codec
    #: how the values are encoded
    value_type: ValueType
    #: length of the vector
    n: int
    #: number of entries in the message
    k: int
    #: size of the encoded indices in bytes
    index_bytes: int
    #: CRC-32 of the message with zeros in place of the checksum
    checksum: int

    @property
    def dtype(self) -> np.dtype[Any]:
        """The dtype of the decoded values."""
        return np.dtype(np.float64 if self.value_type is ValueType.FLOAT64 else np.float32)


class Decoded(NamedTuple):
    """A decoded message."""

    #: positions, shape (k,), strictly ascending, dtype ``index_dtype(n)``
    indices: NDArray[Any]
    #: entries, shape (k,), float32 or float64
    values: NDArray[Any]
    #: length of the vector
    n: int


def max_bytes(n: int, k: int, values: ValueType | Any, codec: Codec | str = "auto") -> int:
    """Return the largest size in bytes of a message with k of n values.

    `values` is a `ValueType`, or float32 or float64 as a dtype.
    """
    value_type = values if isinstance(values, ValueType) else _plain(np.dtype(values))
    n, k = check_counts(n, k)
    return _index_bytes(n, k, index_codec.resolve(codec)) + quantize.encoded_bytes(value_type, k)


def max_bytes_up_to(n: int, most: int, values: ValueType | Any) -> int:
    """Return the largest size in bytes of a message with at most `most` of n values.

    This can exceed ``max_bytes(n, most, values)``, which is not monotonic in k: all n entries need
    no indices, and the bound becomes tighter where n/k falls below a power of two.
    """
    n, most = check_counts(n, most)
    below = n >> (n // max(most, 1)).bit_length()
    fewer = min(most, max(n - 1, 0))
    return max(max_bytes(n, k, values) for k in {most, fewer, below})


def _plain(dtype: np.dtype[Any]) -> ValueType:
    if dtype not in _PLAIN:
        raise TypeError(
            f"dtype must be float32 or float64, got {dtype}; quantise values to send fewer bits"
        )
    return _PLAIN[dtype]


@takes_tensors
def encode(
    indices: NDArray[Any] | None,
    values: NDArray[Any] | Quantized,
    n: int,
    out: NDArray[np.uint8] | None = None,
    codec: Codec | str = "auto",
) -> NDArray[np.uint8]:
    """Encode k entries of a vector of length n.

    Parameters
    ----------
    indices : array, shape (k,), or None
        Distinct positions below n. Those of ``index_dtype(n)`` must be ascending. Other integers of
        32 or 64 bits, as ``numpy.argpartition`` and ``torch.topk`` return them, are sorted in a
        copy, unless the values are quantized. None stands for all n, which take no bytes.
    values : array, shape (k,), float32 or float64, or Quantized
        Plain values, whose bits are all kept, those of a NaN included; or the result of
        `quantize.encode` for k values.
    n : int
        Length of the vector, at most 2**40.
    out : ndarray, uint8, optional
        At least ``max_bytes(n, k, type of the values, codec)`` bytes. Without indices, the values
        may already be in it, from byte `HEADER_BYTES` on; they are not copied then.
    codec : Codec or str
        One of `index_codec.Codec` or its name, or ``auto`` for the fewest bytes.

    Returns
    -------
    ndarray, uint8
        The message, a view of `out` if given.
    """
    n, _ = check_counts(n)
    values = without_tensor(values)
    if type(indices) is not np.ndarray or indices.dtype != index_dtype(n):
        indices, values = in_order(without_tensor(indices), values, n)
    k, found = n, None if codec == "auto" else index_codec.resolve(codec)
    memory = memory_of(values.data if isinstance(values, Quantized) else values)
    if indices is not None:
        _, k = check_counts(n, memory.check_array("indices", indices, (index_dtype(n),)).size)
    elif found not in (None, Codec.FULL):
        raise ValueError(f"codec must be auto or full without indices, got {codec!r}")
    value_type, data, value_bytes = _encoded_values(memory, values, k)
    size = _index_bytes(n, k, Codec.FULL if indices is None else found) + value_bytes
    if out is None:
        out = memory.empty(size, np.uint8)
    capacity = memory.check_array("out", out, (_UINT8,), writable=True).size
    if capacity < size:
        raise ValueError(f"out must have at least {size} bytes, got {capacity}")
    kernels = memory.kernels()
    if indices is None:
        if memory.address(data) != memory.address(out) + HEADER_BYTES:
            memory.check_separate("out", out, "values", data)
        return prefix(out, kernels.encode_full_message(data, n, int(value_type), out))
    memory.check_separate("out", out, "values", data)
    memory.check_separate("out", out, "indices", indices)
    number = kernels.choose_codec(indices, n) if found is None else int(found)
    return prefix(out, kernels.encode_message(indices, data, n, number, int(value_type), out))


def _index_bytes(n: int, k: int, codec: Codec | None) -> int:
    """Return the largest size of header and indices; `codec` None chooses the smallest one."""
    kernels = implementation()
    if codec is None:
        size = kernels.max_chosen_bytes(n, k)
    else:
        size = kernels.max_encoded_bytes(n, k, int(codec))
    return HEADER_BYTES + -(-int(size) // 8) * 8


def _encoded_values(
    memory: Memory, values: NDArray[Any] | Quantized, k: int
) -> tuple[ValueType, NDArray[np.uint8], int]:
    """Return the type of the values, their bytes, and the number of bytes."""
    if isinstance(values, Quantized):
        if values.size != k:
            raise ValueError(f"values must have {k} entries, got {values.size}")
        size = quantize.encoded_bytes(values.type, k)
        memory.check_array("values.data", values.data, (_UINT8,), length=size)
        return values.type, values.data, size
    dtype = memory.check_array("values", values, FLOATS, length=k).dtype
    return _PLAIN[dtype], memory.bytes_of(values), k * dtype.itemsize


@takes_tensors
def header(data: Any) -> Header:
    """Read and check the header of a message (bytes-like or ndarray of uint8).

    The header must match the number of bytes; the checksum and the payload are not checked.

    Raises
    ------
    MessageError
        If the bytes are not a message of this version, or their number does not match the header.
    """
    memory = memory_of(data)
    version, codec, value_type, *rest = memory.kernels().read_header(memory.to_bytes("data", data))
    return Header(version, Codec(codec), ValueType(value_type), *rest)


@takes_tensors
def decode(data: Any, out: tuple[NDArray[Any], NDArray[Any]] | None = None) -> Decoded:
    """Decode a message.

    Parameters
    ----------
    data : bytes-like or ndarray of uint8
        Not trusted.
    out : (indices, values), optional
        Arrays to write to, of at least k entries and the dtypes of the result, which then holds
        views of their first k; undefined after an error. Default: new ones.

    Raises
    ------
    MessageError
        If the bytes are not exactly one valid message.
    """
    memory = memory_of(data if out is None else out[0])
    data = memory.to_bytes("data", data)
    head = header(data)
    if out is None:
        indices = memory.empty(head.k, index_dtype(head.n))
        values = memory.empty(head.k, head.dtype)
    else:
        indices, values = checked_out(memory, out, head.n, head.k, head.dtype, data=data)
    memory.kernels().decode_message(data, indices, values)
    return Decoded(indices, values, head.n)


@takes_tensors
def decode_add(data: Any, dense: NDArray[Any], scale: float = 1) -> None:
    """Add the entries of a message, times `scale`, to a dense vector in place.

    Parameters
    ----------
    data : bytes-like or ndarray of uint8
        The message; not trusted.
    dense : ndarray, shape (n,), float32 or float64
        Has the length of the message, and the dtype that its values decode to.
    scale : float
        Converted to the dtype of `dense`; the product is rounded before the sum.

    Raises
    ------
    MessageError
        If the bytes are not exactly one valid message, or the length or the dtype of `dense` does
        not match it. Everything is checked before the first write, so that `dense` is unchanged.
    """
    memory = memory_of(dense)
    data = memory.to_bytes("data", data)
    memory.check_array("dense", dense, FLOATS, writable=True)
    memory.check_separate("dense", dense, "data", data)
    memory.kernels().decode_add_message(data, dense, float(scale))


@takes_tensors
def decode_sum(
    messages: Sequence[NDArray[np.uint8]],
    dense: NDArray[Any],
    scale: float = 1,
    workspace: tuple[NDArray[Any], NDArray[Any]] | None = None,
) -> None:
    """Overwrite a dense vector with the sum of the vectors of some messages, times `scale`.

    The result has the same bits as that of `decode_add` for each message, in order, into zeros.
    This function writes `dense` only once.

    Parameters
    ----------
    messages : sequence of ndarray of uint8
        Not trusted.
    dense : ndarray, shape (n,), float32 or float64
        Has the length of the messages, and the dtype that their values decode to.
    scale : float
        Converted to the dtype of `dense`; the product is rounded before the sum.
    workspace : (indices, values), optional
        Scratch arrays, long enough for the entries of all messages, of dtypes ``index_dtype(n)``
        and that of `dense`. Default: new ones.

    Raises
    ------
    MessageError
        As `decode_add`; `dense` is then unchanged.
    """
    check_array("dense", dense, FLOATS, writable=True)
    if workspace is None:
        total = sum(header(data).k for data in messages)
        workspace = np.empty(total, index_dtype(dense.size)), np.empty(total, dense.dtype)
    arrays = {"dense": dense, "indices": workspace[0], "values": workspace[1]}
    _check_places(messages, arrays, index_dtype(dense.size), dense.dtype)
    implementation().decode_sum_messages(list(messages), dense, float(scale), *workspace)


@takes_tensors
def decode_merge(
    messages: Sequence[NDArray[np.uint8]],
    n: int,
    out: tuple[NDArray[Any], NDArray[Any]],
    workspace: tuple[NDArray[Any], NDArray[Any]],
) -> Decoded:
    """Sum the vectors of some messages into a sparse vector.

    Parameters
    ----------
    messages : sequence of ndarray of uint8
        Not trusted.
    n : int
        Length of the vectors.
    out : (indices, values)
        Arrays to write to, long enough for the entries of all messages. The dtypes are
        ``index_dtype(n)`` and the one that the values of the messages decode to.
    workspace : (indices, values)
        Scratch arrays of the same sizes and dtypes as `out`.

    Returns
    -------
    Decoded
        The entries of the sum that are not zero: views of `out`.

    Raises
    ------
    MessageError
        As `decode_add`.
    """
    n, _ = check_counts(n)
    check_array("values", workspace[1], FLOATS, writable=True)
    names = ("out indices", "out values", "indices", "values")
    arrays = dict(zip(names, (*out, *workspace), strict=True))
    _check_places(messages, arrays, index_dtype(n), workspace[1].dtype)
    for name, array in zip(names[:2], out, strict=True):
        if array.size < workspace[0].size:
            raise ValueError(
                f"{name} must have at least {workspace[0].size} entries as indices has, "
                f"got {array.size}"
            )
    found = implementation().decode_merge_messages(list(messages), n, *workspace, *out)
    return Decoded(out[0][:found], out[1][:found], n)


def _check_places(
    messages: Sequence[NDArray[np.uint8]],
    arrays: dict[str, NDArray[Any]],
    index: np.dtype[Any],
    dtype: np.dtype[Any],
) -> None:
    """Check the arrays of a sum of messages; those with names in "indices" hold indices."""
    for name, array in arrays.items():
        check_array(name, array, (index if name.endswith("indices") else dtype,), writable=True)
    indices, values = arrays["indices"], arrays["values"]
    check_array("values", values, (dtype,), length=indices.size)
    for (name, array), (other, array2) in itertools.combinations(arrays.items(), 2):
        check_separate(name, array, other, array2)
    for data in messages:
        check_array("messages", data, (_UINT8,))
        for name, array in arrays.items():
            check_separate(name, array, "messages", data)
