"""Operations on whole vectors for strategies and optimizers, in place, and aligned vectors.

They process a long vector in blocks that stay in the cache. The only extra memory is one block.
"""

import functools
import inspect
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar, cast

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels import device
from paropt_hpc.kernels.device import array_module as namespace
from paropt_hpc.kernels.mapped_memory import await_gpu

__all__ = ["namespace"]

# NumPy and CuPy arrays share the operations used here, but no common type.
Array = Any

BLOCK = 65536  # entries: two or three operands of this size fit into the level-2 cache

_Function = TypeVar("_Function", bound=Callable[..., Any])

# A whole page, since a load waits for a recent store to the same place in another page. NumPy's
# long arrays begin at byte 16 of one, so the stores to this vector stay behind their loads.
_PAGE = 4096


def on_gpu_of(name: str) -> Callable[[_Function], _Function]:
    """Decorate a function to run with the GPU of this argument as the current one.

    CuPy allocates and computes on the current GPU, wherever the operands are. The argument is an
    array, or a nested state. If any argument is a mapped array, the function waits for its GPU.
    """

    def decorate(function: _Function) -> _Function:
        position = list(inspect.signature(function).parameters).index(name)

        @functools.wraps(function)
        def call(*arguments: Any, **options: Any) -> Any:
            array = arguments[position] if position < len(arguments) else options.get(name)
            for one in (*arguments, *options.values()) if options else arguments:
                if type(one) is not np.ndarray and isinstance(one, np.ndarray):
                    await_gpu(one)
            if type(array) is np.ndarray:
                return function(*arguments, **options)
            with device.on(_gpu_in(array)):
                return function(*arguments, **options)

        return cast(_Function, call)

    return decorate


def _gpu_in(given: Any) -> int | None:
    if not isinstance(given, dict):
        return device.gpu_of(given)
    return next((gpu for gpu in map(_gpu_in, given.values()) if gpu is not None), None)


def _computes(array: Array) -> bool:
    """Return whether its library has NumPy's functions; an array of Numba is only memory."""
    return not device.is_device(array) or hasattr(namespace(array), "isfinite")


def to_host(array: Array, out: NDArray[Any] | None = None) -> NDArray[Any]:
    """Return a NumPy array as it is, or copy an array on a GPU into `out` or a new NumPy array."""
    if isinstance(array, np.ndarray):
        return array
    if out is None and hasattr(array, "get"):
        with device.on(device.gpu_of(array)):
            return array.get()
    if out is None and not device.view(array).contiguous:
        raise ValueError("an array on a GPU must be contiguous, got a strided one; pass a copy")
    return device.as_host(array, out)


@contextmanager
def on_the_host(vector: Array) -> Iterator[NDArray[Any]]:
    """Yield a vector of NumPy as it is, or a copy of one on a GPU that is then written back."""
    yield (host := to_host(vector))
    copy_to_device(host, vector)


def sample(vector: Any, places: NDArray[np.int64]) -> NDArray[Any]:
    """Return some entries on the host. In a step on a GPU, they are there after its next wait."""
    if type(vector) is np.ndarray or not device.is_device(vector):
        return vector.take(places)
    found = np.empty(places.shape, device.view(vector).dtype)
    device.required().take(vector, places, found)
    return found


def await_samples() -> None:
    """Let those of an open step arrive."""
    if gpu := device.open_step():
        gpu.wait()


@on_gpu_of("vector")
def copied(vector: Array) -> Array:
    """Return a copy of a vector, in the same memory and of the same library."""
    if hasattr(vector, "copy"):
        return vector.copy()
    source = device.view(vector)
    copy = device.empty(source.size, source.dtype, vector)
    device.copy(source, device.view(copy))
    return copy


def pinned_like(vector: Array) -> NDArray[Any] | None:
    """Return a pinned host vector for copies of a vector on a GPU; None for a host vector."""
    if isinstance(vector, np.ndarray):
        return None
    return device.pinned(vector.size, vector.dtype, device.view(vector))


def copy_to_host(vector: Array, host: NDArray[Any]) -> None:
    """Copy `vector`, on the host or a GPU, to `host`; do nothing if they are the same array."""
    if not isinstance(vector, np.ndarray):
        device.as_host(vector, host)
    elif vector is not host:
        host[:] = vector


def copy_to_device(host: NDArray[Any], vector: Array) -> None:
    """Copy `host` to `vector`, on the host or a GPU; do nothing if they are the same array."""
    if not isinstance(vector, np.ndarray):
        device.put(host, vector)
    elif vector is not host:
        vector[:] = host


@on_gpu_of("array")
def like(host: NDArray[Any], array: Array) -> Array:
    """Return `host` itself, or a copy of it on the GPU if `array` is on one."""
    if isinstance(array, np.ndarray):
        return host
    if _computes(array) or type(array) is device.DeviceArray:
        return namespace(array).asarray(host)
    return device.to_device_like(host, array)


def placed(state: dict[str, Any], place: Callable[[Any], Any]) -> dict[str, Any]:
    """Apply `place` to every array of a nested state, and return the new state."""

    def moved(value: Any) -> Any:
        if isinstance(value, dict):
            return placed(value, place)
        return place(value) if getattr(value, "ndim", 0) > 0 else value

    return {name: moved(value) for name, value in state.items()}


def blocks(array: Array) -> tuple[slice, ...]:
    """Return slices that cover a vector: blocks on the host, one slice on a GPU."""
    on_host = device.library_of(array) == "numpy"
    return _cut(array.size, BLOCK if on_host else max(1, array.size))


@functools.lru_cache(maxsize=64)
def _cut(n: int, block: int) -> tuple[slice, ...]:
    return tuple(slice(first, min(first + block, n)) for first in range(0, n, block))


class Scratch:
    """Scratch memory for one block, allocated at the first use."""

    def __init__(self) -> None:
        self._kept: Array | None = None

    def like(self, part: Array) -> Array:
        """Return an uninitialised vector of the size and dtype of `part`, in the same memory."""
        return self.take(part.size, part.dtype, namespace(part))

    def take(self, n: int, dtype: Any, xp: Any = np) -> Array:
        """Return an uninitialised vector of `n` entries, in the same memory at every call."""
        kept = self._kept
        if kept is None or kept.size < n or kept.dtype != dtype:
            kept = self._kept = xp.empty(n, dtype)
        return kept[:n]


@on_gpu_of("out")
def add_scaled(out: Array, vector: Array, factor: float, scratch: Scratch) -> None:
    """Add ``factor * vector`` to `out` in place; the product is rounded before the sum."""
    multiply = namespace(out).multiply
    for part in blocks(out):
        target = out[part]
        product = scratch.like(target)
        multiply(vector[part], factor, out=product)
        target += product


@on_gpu_of("vector")
def norm(vector: Array) -> float:
    """Return the Euclidean norm.

    Squares are summed in the vector's dtype within a block and in float64 over the blocks, so that
    the error does not grow with the length. If they overflow, float64 is used throughout.
    """
    xp = namespace(vector)
    with np.errstate(over="ignore", invalid="ignore"):
        squares = math.fsum(float(xp.dot(vector[part], vector[part])) for part in blocks(vector))
    if math.isfinite(squares) or not all_finite(vector):
        return math.sqrt(squares)
    largest = float(abs(vector).max())
    return largest * float(xp.linalg.norm(vector.astype("float64") / largest))


@on_gpu_of("vector")
def clip(vector: Array, longest: float) -> float:
    """Scale a vector in place to a Euclidean norm of at most `longest`; return the factor."""
    length = norm(vector)
    if length > longest:
        vector *= longest / length
        return longest / length
    return 1.0


@on_gpu_of("vector")
def all_finite(vector: Array) -> bool:
    """Return whether a vector contains neither NaN nor infinity."""
    if not _computes(vector):
        if device.view(vector).dtype.char in "fd":
            return math.isfinite(device.required().survey(vector, 1)[0])
        vector = to_host(vector)
    xp = namespace(vector)
    with np.errstate(over="ignore", invalid="ignore"):
        for part in blocks(vector):
            entries = vector[part]
            # A finite sum proves that all entries are finite. An infinite one may be an overflow.
            squares = float(xp.dot(entries, entries))
            if not math.isfinite(squares) and not xp.isfinite(entries).all():
                return False
    return True


def keep_finite(vector: Array) -> None:
    """Set infinities and NaNs to 0."""
    if isinstance(vector, np.ndarray):
        for part in blocks(vector):
            np.nan_to_num(vector[part], copy=False, posinf=0, neginf=0)
    else:
        device.required().keep_finite(vector)


def aligned_zeros(size: int, dtype: Any, xp: Any = np) -> Any:
    """Return a vector of zeros, which on the host begins at a page unless it is short."""
    nbytes = size * np.dtype(dtype).itemsize
    if xp is not np or nbytes < 16 * _PAGE:
        return xp.zeros(size, dtype)
    memory = np.zeros(nbytes + _PAGE, np.uint8)
    return np.ndarray(size, dtype, memory, offset=-memory.ctypes.data % _PAGE)
