"""Encode ascending positions: Rice near the entropy, packed for speed, and four more.

``docs/reference/message-format.md`` describes the bytes.
"""

import enum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import MessageError
from paropt_hpc.kernels.backend import fast_path, implementation
from paropt_hpc.kernels.gpu import module as gpu
from paropt_hpc.kernels.index_sorting import as_indices
from paropt_hpc.kernels.memory import check_counts, index_dtype, memory_of, prefix
from paropt_hpc.kernels.tensors import takes_tensors

__all__ = ["Codec", "choose", "decode", "encode", "max_encoded_bytes", "resolve", "validate"]

_UINT8 = np.dtype(np.uint8)


class Codec(enum.IntEnum):
    """The encoding of indices; the numbers are part of the message format."""

    #: fewest bytes: within 1 % of the entropy for 1 % of the positions, evenly spread
    RICE = 1
    #: one bit per entry of the vector, for high densities
    BITMAP = 2
    #: encodes and decodes faster than RICE, for about half a bit more per index
    ELIAS_FANO = 3
    #: 4 bytes per index, 8 for n above 2**32
    RAW = 4
    #: no bytes: the message contains all n entries
    FULL = 5
    #: the fastest, for about 1.5 bits more per index than RICE; not for arrays on a GPU
    PACKED = 6


_BY_NAME = {codec.name.lower(): codec for codec in Codec}


@takes_tensors
def choose(indices: NDArray[Any], n: int) -> Codec:
    """Return the codec that encodes these positions in the fewest bytes.

    Elias-Fano and packed are never chosen: they are for speed.
    """
    n, _ = check_counts(n)
    indices = as_indices(indices, n)
    memory = memory_of(indices)
    check_counts(n, memory.check_array("indices", indices, (index_dtype(n),)).size)
    return Codec(memory.kernels().choose_codec(indices, n))


def resolve(codec: Codec | str) -> Codec | None:
    """Return the codec with this name in lower case, None for ``auto``."""
    if isinstance(codec, Codec):
        return codec
    if codec == "auto":
        return None
    found = _BY_NAME.get(codec) if isinstance(codec, str) else None
    if found is None:
        raise ValueError(f"codec must be auto, {', '.join(_BY_NAME)}, got {codec!r}")
    return found


def max_encoded_bytes(n: int, k: int, codec: Codec | str = Codec.RICE) -> int:
    """Return the largest size in bytes of k encoded positions below n."""
    n, k = check_counts(n, k)
    found = resolve(codec)
    if found is None:
        return int(implementation().max_chosen_bytes(n, k))
    return int(implementation().max_encoded_bytes(n, k, int(found)))


@takes_tensors
def encode(
    indices: NDArray[Any],
    n: int,
    codec: Codec | str = Codec.RICE,
    out: NDArray[np.uint8] | None = None,
) -> NDArray[np.uint8]:
    """Encode strictly ascending positions in a vector of n entries.

    Parameters
    ----------
    indices : ndarray, shape (k,), ``index_dtype(n)``, int32 or int64
        Strictly ascending, each in [0, n). Signed ones are converted in a copy.
    n : int
        Length of the vector, at most 2**40.
    codec : Codec or str
        One of `Codec` or its name in lower case. With ``auto``, `choose` decides, and the receiver
        must know the codec; a message of `paropt_hpc.kernels.message` names it.
    out : ndarray, uint8, optional
        At least ``max_encoded_bytes(n, k, codec)`` bytes.

    Returns
    -------
    ndarray, uint8
        The encoded bytes, a view of `out` if given.

    Notes
    -----
    Rice codes are optimal prefix codes for geometric gaps: S. W. Golomb, "Run-length encodings",
    IEEE Trans. Inf. Theory 12(3), 1966; R. F. Rice, JPL Publication 79-22, 1979.
    """
    found = resolve(codec)
    if found and type(n) is int and 0 <= n < 2**32 and (native := fast_path(indices, out)):
        assert out is not None
        if (size := native.try_encode_indices(indices, n, found, out)) is not None:
            return out[:size]
    elif found and type(n) is int and out is not None:
        cuda = gpu.fast_path(indices)
        if size := cuda and cuda.try_encode_indices(indices, n, found, out):
            return out[:size]
    n, _ = check_counts(n)
    indices = as_indices(indices, n)
    memory = memory_of(indices)
    _, k = check_counts(n, memory.check_array("indices", indices, (index_dtype(n),)).size)
    size = max_encoded_bytes(n, k, codec)
    codec = found or choose(indices, n)
    if out is None:
        out = memory.empty(size, np.uint8)
    capacity = memory.check_array("out", out, (_UINT8,), writable=True).size
    if capacity < size:
        raise ValueError(f"out must have at least {size} bytes, got {capacity}")
    memory.check_separate("out", out, "indices", indices)
    return prefix(out, memory.kernels().encode_indices(indices, n, codec, out))


@takes_tensors
def decode(
    data: Any, n: int, k: int, codec: Codec | str = Codec.RICE, out: NDArray[Any] | None = None
) -> NDArray[Any]:
    """Decode k positions in a vector of n entries from exactly the bytes of `encode`.

    Parameters
    ----------
    data : bytes-like or ndarray of uint8
        Not trusted.
    n, k : int
        As passed to `encode`.
    codec : Codec or str
        As passed to `encode`, but not ``auto``.
    out : ndarray, shape (k,), dtype ``index_dtype(n)``, optional
        Overwritten; undefined after an error.

    Returns
    -------
    ndarray, shape (k,), dtype ``index_dtype(n)``
        `out` if given, else a new array.

    Raises
    ------
    MessageError
        If the bytes do not encode exactly k ascending positions below n.
    """
    codec = _named(codec)
    if type(n) is type(k) is int and 0 <= n < 2**32 and (native := fast_path(data, out)):
        assert out is not None
        if out.size == k and native.try_decode_indices(data, n, codec, out):
            return out
    elif type(n) is type(k) is int and out is not None:
        cuda = gpu.fast_path(data)
        if cuda and cuda.try_decode_indices(data, n, k, codec, out):
            return out
    n, k = check_counts(n, k)
    memory = memory_of(data if out is None else out)
    data = memory.to_bytes("data", data)
    if out is None:
        # Every codec but FULL needs a bit per index. A false k must not cause a large allocation.
        size = memory.check_array("data", data, (_UINT8,)).size
        if codec is not Codec.FULL and k > 8 * size:
            raise MessageError(f"index stream is truncated: {size} bytes cannot hold {k} indices")
        out = memory.empty(k, index_dtype(n))
    memory.check_array("out", out, (index_dtype(n),), writable=True, length=k)
    memory.check_separate("out", out, "data", data)
    memory.kernels().decode_indices(data, n, codec, out)
    return out


@takes_tensors
def validate(data: Any, n: int, k: int, codec: Codec | str = Codec.RICE) -> None:
    """Raise MessageError unless `decode` would succeed with the same arguments."""
    n, k = check_counts(n, k)
    memory = memory_of(data)
    memory.kernels().validate_indices(memory.to_bytes("data", data), n, k, int(_named(codec)))


def _named(codec: Codec | str) -> Codec:
    found = resolve(codec)
    if found is None:
        raise ValueError("codec must be given to decode, got 'auto'; pass the codec of the sender")
    return found
