"""Top-k and the index codecs for plain vectors of CuPy or PyTorch, with the least work of the host.

The general checks take longer than these kernels do for 10⁷ entries. As the ``try_`` functions of
the native module, these return None for anything unusual or wrong, and leave that to those checks.
"""

import os
from typing import Any

import numpy as np

from paropt_hpc.kernels import device
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.device import View
from paropt_hpc.kernels.memory import ALL_FLOATS

_UINT8, _UINT32 = np.dtype(np.uint8), np.dtype(np.uint32)
_RICE, _ELIAS_FANO = 1, 3
_MAX_ENTRIES = 2**32  # for indices of 32 bits


def _vectors(*arrays: Any) -> list[View]:
    """Return views if all are aligned, disjoint and plain vectors of one library on one GPU."""
    views = device.plain_vectors(arrays)
    if not views or os.environ.get("PAROPT_BACKEND", "") not in ("", "cuda"):
        return []
    extents = [(one.pointer, one.pointer + one.shape[0] * one.dtype.itemsize) for one in views]
    end = 0
    for first, last in sorted(extents):
        if first < end or first % 8:
            return []
        end = last
    return views


def try_topk(gradient: Any, residual: Any, k: Any, indices: Any, values: Any) -> int | None:
    """Select into arrays of exactly k entries; return the number of those that are not finite."""
    optional = () if residual is None else (residual,)
    if type(k) is not int or not (views := _vectors(gradient, indices, values, *optional)):
        return None
    g, i, v, *rest = views
    (n,), dtype, stream = g.shape, g.dtype, g.stream
    if not (k <= n <= _MAX_ENTRIES and dtype in ALL_FLOATS and i.shape == v.shape == (k,)):
        return None
    if i.dtype != _UINT32 or v.dtype != dtype or (rest and rest[0][1:3] != g[1:3]):
        return None
    cuda, char = device.required(), dtype.char
    workspace = device.workspace(cuda.topk_workspace(char, n, k), g, stream)
    arrays = g.pointer, rest[0].pointer if rest else 0, n, k, i.pointer, v.pointer
    return int(cuda.topk(char, False, *arrays, workspace, stream))


def _codec_arguments(indices: Any, data: Any, n: int, codec: int) -> tuple[View, View, int] | None:
    """Return the views of both arrays, and a workspace."""
    if codec not in (_RICE, _ELIAS_FANO) or not (views := _vectors(indices, data)):
        return None
    i, d = views
    if i.dtype != _UINT32 or d.dtype != _UINT8 or not i.shape[0] <= n <= _MAX_ENTRIES:
        return None
    room = device.required().codec_workspace(n, i.shape[0], codec)
    return i, d, device.workspace(room, i, i.stream)


def try_encode_indices(indices: Any, n: int, codec: int, out: Any) -> int | None:
    """Return the number of bytes."""
    if not (found := _codec_arguments(indices, out, n, codec)):
        return None
    i, o, workspace = found
    if o.shape[0] < implementation().max_encoded_bytes(n, k := i.shape[0], codec):
        return None
    arguments = i.pointer, k, n, codec, o.pointer, workspace, i.stream
    return int(device.required().encode_indices(False, *arguments))


def try_decode_indices(data: Any, n: int, k: int, codec: int, out: Any) -> bool:
    """Return whether it has decoded the indices."""
    if not (found := _codec_arguments(out, data, n, codec)) or found[0].shape != (k,):
        return False
    o, d, workspace = found
    arguments = d.pointer, d.shape[0], n, k, codec, o.pointer, workspace, o.stream
    device.required().decode_indices(False, *arguments)
    return True
