"""Top-k and the index codecs for plain vectors of CuPy or PyTorch, with the least work of the host.

The general checks take longer than these kernels do for 10⁷ entries. As the ``try_`` functions of
the native module, these return None for anything unusual or wrong, and leave that to those checks.
"""

import os
from operator import itemgetter
from typing import Any

import numpy as np

from paropt_hpc.kernels import device
from paropt_hpc.kernels.backend import implementation

_UINT8, _UINT32 = np.dtype(np.uint8), np.dtype(np.uint32)
_FLOATS = "fdeE"  # the codes of the kernels' types; E is bfloat16
_RICE, _ELIAS_FANO = 1, 3
_MAX_ENTRIES = 2**32  # for indices of 32 bits
_ADDRESS = itemgetter(1)

_Vector = tuple[int, int, np.dtype[Any]]  # address, entries and dtype


def _vectors(*arrays: Any) -> tuple[int, int, list[_Vector]] | None:
    """Return GPU, stream and vectors, if all are plain, aligned and disjoint."""
    found = device.plain_arrays(arrays)
    if not found or os.environ.get("PAROPT_BACKEND", "") not in ("", "cuda"):
        return None
    gpu, end = found[0][0], 0
    for number, pointer, shape, dtype, is_contiguous in sorted(found, key=_ADDRESS):
        if number != gpu or pointer < end or pointer % 8 or len(shape) != 1 or not is_contiguous:
            return None
        end = pointer + shape[0] * dtype.itemsize
    vectors = [(pointer, shape[0], dtype) for _, pointer, shape, dtype, _ in found]
    return gpu, device.current_stream(arrays[0], gpu), vectors


def try_topk(gradient: Any, residual: Any, k: Any, indices: Any, values: Any) -> int | None:
    """Select into arrays of exactly k entries; return the number of those that are not finite."""
    arrays = gradient, indices, values, residual
    if type(k) is not int or not (found := _vectors(*arrays[: 3 + (residual is not None)])):
        return None
    gpu, stream, ((address, n, dtype), i, v, *rest) = found
    r = rest[0] if rest else (0, n, dtype)
    if (i[1:], v[1:], r[1:]) != ((k, _UINT32), (k, dtype), (n, dtype)):
        return None
    if not (k <= n <= _MAX_ENTRIES and dtype.char in _FLOATS):
        return None
    cuda, char = device.required(), dtype.char
    workspace = device.workspace_on(gpu, cuda.topk_workspace(char, n, k), stream)
    return int(cuda.topk(char, False, address, r[0], n, k, i[0], v[0], workspace, stream))


def _for_codec(indices: Any, data: Any, n: int, codec: int) -> tuple[int, ...]:
    """Return address and length of both arrays, a workspace and the stream; or nothing."""
    if codec not in (_RICE, _ELIAS_FANO) or not (found := _vectors(indices, data)):
        return ()
    gpu, stream, ((address, k, dtype), (first, size, kind)) = found
    if dtype != _UINT32 or kind != _UINT8 or not k <= n <= _MAX_ENTRIES:
        return ()
    room = device.required().codec_workspace(n, k, codec)
    return address, k, first, size, device.workspace_on(gpu, room, stream), stream


def try_encode_indices(indices: Any, n: int, codec: int, out: Any) -> int | None:
    """Return the number of bytes."""
    if not (found := _for_codec(indices, out, n, codec)):
        return None
    address, k, first, size, *where = found
    if size < implementation().max_encoded_bytes(n, k, codec):
        return None
    return int(device.required().encode_indices(False, address, k, n, codec, first, *where))


def try_decode_indices(data: Any, n: int, k: int, codec: int, out: Any) -> bool:
    """Return whether it has decoded the indices."""
    if not (found := _for_codec(out, data, n, codec)) or found[1] != k:
        return False
    address, _, first, size, *where = found
    device.required().decode_indices(False, first, size, n, k, codec, address, *where)
    return True
