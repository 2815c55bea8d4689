"""Checks that every collective makes on its arrays and their order before the first byte is sent.

An array that cannot be used directly is an error, because a result written to a silent copy would
never reach the caller. The exception is Fortran order, since a rank does not know the order of the
other ranks' arrays. Collectives that combine element with element work on a copy in C order, and so
are right for any mixture. Those that cut an array into parts cut it as it lies in memory.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.core.mpi4py_names import is_in_place, no_array
from paropt_hpc.kernels import device
from paropt_hpc.kernels.mapped_memory import await_gpu

_BYTE = np.dtype(np.uint8)
DTYPES = tuple(
    np.dtype(dtype)
    for dtype in (np.float32, np.float64, np.float16, ml_dtypes.bfloat16, np.int32, np.int64)
)

"""Dtypes that our kernels reduce. 16-bit floats are summed in float32 and rounded once."""
FLOATS = DTYPES[:2]  # of a weighted average, as in gossip


def as_numbers(
    buffer: object,
    name: str = "buffer",
    *,
    writable: bool = True,
    dtypes: tuple[np.dtype[Any], ...] = DTYPES,
) -> NDArray[Any]:
    """View a contiguous, aligned array of one of `dtypes` as a vector; `name` is for error texts.

    A wrong type or dtype raises TypeError, and a strided, misaligned or read-only array ValueError.
    """
    array = _as_array(buffer, name)
    _check_dtype(array.dtype, name, dtypes)
    if writable:
        _check_writable(array, name)
    flat = array.reshape(-1)
    # A dtype may spell out the native byte order, which the buffer protocol then passes on.
    return flat if flat.dtype.byteorder in "=|" else flat.view(flat.dtype.newbyteorder("="))


def numbers_on_gpu(
    array: object,
    name: str = "buffer",
    *,
    writable: bool = True,
    dtypes: tuple[np.dtype[Any], ...] = DTYPES,
) -> device.View:
    """Check an array on a GPU, and return its attributes; raise as `as_numbers`."""
    if not device.is_device(array):
        raise TypeError(f"{name} must be on the GPU like buffer, got {type(array).__name__}")
    view = device.view(array)
    _check_dtype(view.dtype, name, dtypes)
    if not view.contiguous:
        raise ValueError(f"{name} must be contiguous, got a strided array; pass a copy and keep it")
    if writable and not view.writable:
        raise ValueError(f"{name} must be writable, got a read-only array; pass a copy and keep it")
    device.refuse_capture(view)
    return view


def pair_on_gpu(
    buffer: object, out: object | None, dtypes: tuple[np.dtype[Any], ...] = DTYPES
) -> tuple[device.View, device.View]:
    """Check the input and the output of a collective on a GPU; `out` None stands for in place."""
    source = numbers_on_gpu(buffer, writable=out is None, dtypes=dtypes)
    if out is None:
        return source, source
    target = numbers_on_gpu(out, "out", dtypes=dtypes)
    if (target.dtype, target.shape) != (source.dtype, source.shape):
        raise ValueError(
            f"out must match buffer, {source.shape} {source.dtype}, "
            f"got {target.shape} {target.dtype}"
        )
    distance = abs(target.pointer - source.pointer)
    if 0 < distance < source.size * source.dtype.itemsize:
        raise ValueError("out must be buffer itself or not overlap it; allocate it separately")
    return source, target


def as_bytes(buffer: object, name: str = "buffer", *, writable: bool = True) -> NDArray[np.uint8]:
    """View a contiguous array of plain numbers as bytes; `name` is for error texts."""
    if type(buffer) is np.ndarray and buffer.dtype is _BYTE and buffer.flags.carray:
        return buffer if buffer.ndim == 1 else buffer.reshape(-1)
    array = _as_array(buffer, name)
    if array.dtype.hasobject:
        raise TypeError(f"{name} must hold plain numbers, got dtype {array.dtype}")
    if writable:
        _check_writable(array, name)
    return array.reshape(-1).view(np.uint8)


def for_kernel(flat: NDArray[Any], op: str) -> NDArray[Any]:
    """View complex numbers as reals, and unsigned as signed ones, if the result is the same."""
    if flat.dtype.kind == "c" and op != "prod":
        return flat.view(f"f{flat.itemsize // 2}")
    return flat.view(f"i{flat.itemsize}") if flat.dtype.kind == "u" and op == "sum" else flat


def grown(scratch: NDArray[np.uint8], nbytes: int) -> NDArray[np.uint8]:
    """Return `scratch` if it has `nbytes`, else a new buffer of at least 1.5 times its size."""
    if scratch.size >= nbytes:
        return scratch
    return np.empty(max(nbytes, scratch.size + scratch.size // 2), dtype=np.uint8)


def _check_dtype(dtype: np.dtype[Any], name: str, dtypes: tuple[np.dtype[Any], ...]) -> None:
    # Compare dtypes, not types, to refuse big-endian numbers.
    if dtype not in dtypes:
        *others, last = map(str, dtypes)
        known = f"{', '.join(others)} or {last}" if others else last
        raise TypeError(
            f"{name} must be {known}, got {dtype}; convert it with astype and keep that array"
        )


def host_array(given: Any, name: str) -> NDArray[Any]:
    """View a tensor on the CPU, or an object with DLPack or the buffer protocol, as an array."""
    if isinstance(given, np.ndarray):
        if type(given) is not np.ndarray:
            await_gpu(given)
        return given
    if isinstance(given, np.generic) or is_in_place(given):  # both export a buffer
        raise no_array(name, given)
    try:
        if hasattr(given, "detach"):  # a tensor of PyTorch; NumPy has no bfloat16 of its own
            if str(given.dtype) != "torch.bfloat16":
                return np.asarray(given.detach().numpy())
            halves = given.detach().view(sys.modules["torch"].int16)
            return np.asarray(halves.numpy()).view(ml_dtypes.bfloat16)
        if hasattr(given, "__dlpack__"):
            return np.from_dlpack(given)
    except (BufferError, RuntimeError, TypeError) as error:
        is_wrapper = device.is_tensor(given) and given.is_cpu and device.lacks_memory(given)
        remedy = f"; {device.NEEDS_MEMORY}" if is_wrapper else ""
        raise TypeError(
            f"{name} must be a numpy.ndarray or in the host's memory: {error}{remedy}"
        ) from None
    with suppress(TypeError):
        return np.asarray(memoryview(given))
    raise no_array(name, given)


def _as_array(given: object, name: str) -> NDArray[Any]:
    buffer = host_array(given, name)
    if buffer.flags.fnc:
        buffer = buffer.T
    if not buffer.flags.c_contiguous:
        raise ValueError(
            f"{name} must be contiguous, got strides {buffer.strides} for shape {buffer.shape}; "
            "pass numpy.ascontiguousarray(...) and keep that array"
        )
    if not buffer.flags.aligned:
        raise ValueError(
            f"{name} must be aligned to its {buffer.itemsize}-byte elements; copy it and keep that"
        )
    return buffer


def _check_writable(array: NDArray[Any], name: str) -> None:
    if not array.flags.writeable:
        raise ValueError(f"{name} must be writable, got a read-only array; pass a copy and keep it")


def in_c_order(buffer: object, out: object) -> tuple[NDArray[Any], Any, Callable[[], None]]:
    """Return both as arrays that are not in Fortran order, and a call that stores the result.

    An `out` of None stands for in place, and stays None.
    """
    source = host_array(buffer, "buffer")
    target = source if out is None else host_array(out, "out")
    if source.flags.fnc:
        source = np.ascontiguousarray(source)
    if not target.flags.fnc:
        return source, None if out is None else target, lambda: None
    as_bytes(target, "buffer" if out is None else "out")  # refuses read-only memory in time
    result = source if out is None else np.empty(target.shape, target.dtype)
    return source, None if out is None else result, lambda: np.copyto(target, result)


def in_memory_order(buffer: object, out: object) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return both as arrays that are not in Fortran order."""
    source, target = host_array(buffer, "buffer"), host_array(out, "out")
    if source.flags.fnc and not target.flags.f_contiguous:
        source = np.ascontiguousarray(source)
    if target.flags.fnc and not source.flags.f_contiguous:
        raise ValueError(
            f"buffer must be contiguous in the same order as out, Fortran order, got strides "
            f"{source.strides} for shape {source.shape}; pass numpy.asfortranarray(buffer)"
        )
    return source.T if source.flags.fnc else source, target.T if target.flags.fnc else target
