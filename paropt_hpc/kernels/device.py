"""Arrays on a GPU: their attributes, their memory, and copies.

Any object with ``__cuda_array_interface__`` is such an array: those of CuPy, PyTorch and Numba, and
`DeviceArray`, which needs none of these packages.
"""

import contextlib
import functools
import math
import re
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import as_int, whole_numbers
from paropt_hpc.errors import ConfigError, install_hint

__all__ = [
    "Device",
    "DeviceArray",
    "Stream",
    "View",
    "array_module",
    "as_device",
    "as_host",
    "clear",
    "copy",
    "count",
    "cuda_module",
    "cupy",
    "devices",
    "divide",
    "empty",
    "is_device",
    "nccl",
    "pinned",
    "put",
    "required",
    "stream_of",
    "to_device_like",
    "use",
    "vector",
    "view",
    "why_none",
    "workspace",
]

_BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
_LIBRARIES = ("numpy", "cupy", "numba", "torch")
_LEGACY_STREAM = 1  # CuPy's handle of the default stream
NEEDS_MEMORY = "pass a plain array, such as the to_local() of a DTensor"


class _Handle(int):
    """A handle that ``is`` tells from an equal one."""


# The default stream, for arrays of JAX. JAX orders nothing behind our kernels, and may reuse the
# memory as soon as we return. So the host waits for kernels on such an array.
_AWAITED_STREAM = _Handle(_LEGACY_STREAM)


@functools.cache
def cuda_module() -> ModuleType | None:
    """Return the module of CUDA kernels, or None if it was not built."""
    try:
        from paropt_hpc import _cuda
    except ImportError:
        return None
    return _cuda


def count() -> int:
    """Return how many GPUs this process can use; 0 if the CUDA kernels were not built."""
    module = cuda_module()
    return 0 if module is None else int(module.device_count())


class Device(NamedTuple):
    """A GPU that this process can use."""

    name: str
    #: compute capability: major and minor number
    capability: tuple[int, int]
    #: size of its memory in bytes
    memory: int
    #: unique identifier
    uuid: str


def devices() -> list[Device]:
    """Return the GPUs that this process can use, by number."""
    found = []
    for number in range(count()):
        name, major, minor, memory, uuid = required().device_info(number)
        found.append(Device(name, (major, minor), memory, uuid))
    return found


def why_none() -> str:
    """Return one line with the reason why no GPU can be used and the remedy; empty if one can."""
    module = cuda_module()
    if module is None:
        return (
            "the CUDA kernels were not built; put nvcc on PATH or set CUDA_HOME, "
            f"and run PAROPT_BUILD_CUDA=1 {install_hint()}"
        )
    if module.device_count() > 0:
        return ""
    reason = module.why_no_device()
    return f"no GPU can be used here: the CUDA runtime counts 0 devices ({reason or 'none'})"


def required() -> ModuleType:
    """Return the module of CUDA kernels, or raise ConfigError if there is none or no GPU."""
    module = cuda_module()
    if module is None or module.device_count() == 0:
        raise ConfigError(why_none())
    return module


def cupy() -> Any:
    """Return the module ``cupy``.

    Raises
    ------
    ConfigError
        There is no GPU, or CuPy cannot be imported.
    """
    required()
    try:
        return import_module("cupy")
    except ImportError as error:
        reason = str(error).strip().partition("\n")[0]
        raise ConfigError(
            f"CuPy cannot be imported ({reason}); {install_hint('cupy-cuda13x')}, "
            "or cupy-cuda12x for CUDA 12; without a CUDA toolkit, take 'cupy-cuda13x[ctk]'"
        ) from None


def nccl() -> Any:
    """Return CuPy's module for NCCL; its ``available`` is false if NCCL is not installed."""
    cupy()
    return import_module("cupy.cuda.nccl")


@whole_numbers
def use(number: int) -> None:
    """Make a GPU the current one of this thread, for our kernels and for CuPy."""
    required().set_device(number)
    cupy().cuda.Device(number).use()


def array_module(array: Any) -> Any:
    """Return the module of an array's type, ``numpy`` or ``cupy``."""
    return sys.modules[library_of(array)]  # an array's module is loaded


def library_of(array: Any) -> str:
    """Return the name of an array's package; for a user's subclass, that of its base."""
    if isinstance(array, np.ndarray):  # also a mapped array of Numba
        return "numpy"
    own = type(array).__module__.partition(".")[0]
    if own in _LIBRARIES:
        return own
    bases = (base.__module__.partition(".")[0] for base in type(array).__mro__)
    return next((name for name in bases if name in _LIBRARIES), own)


class View(NamedTuple):
    """The attributes of an array on a GPU that kernels use."""

    #: address of the first entry
    pointer: int
    shape: tuple[int, ...]
    #: bfloat16 for entries of two bytes without a NumPy dtype
    dtype: np.dtype[Any]
    #: whether it is C-contiguous
    contiguous: bool
    writable: bool
    #: handle of the CUDA stream on which the array is computed; 0 for the default stream
    stream: int

    @property
    def size(self) -> int:
        """Number of entries."""
        return math.prod(self.shape)


class _Located(View):
    """Of an array that names its GPU. That spares a query, and an empty array has no address."""

    number: int


# The number of an array's GPU, and the first four fields of its `View`.
Plain = tuple[int, int, tuple[int, ...], np.dtype[Any], bool]


def is_device(array: Any) -> bool:
    """Return whether an object has ``__cuda_array_interface__``; False for a NumPy array."""
    if isinstance(array, np.ndarray):
        return False
    if isinstance(array, View) or type(array) in (DeviceArray, cupy_type()):
        return True
    if _describer(type(array)) is _of_tensor and array.is_cuda and _numpy_dtype(array.dtype):
        return bool(array.layout is sys.modules["torch"].strided)
    return hasattr(_detached(array), "__cuda_array_interface__")


def cupy_type() -> Any:
    """Return the class of CuPy's arrays if its compiled core is loaded, else None."""
    return getattr(sys.modules.get("cupy._core"), "ndarray", None)


def is_tensor(array: Any) -> bool:
    """Return whether it is PyTorch's, on any device."""
    return isinstance(array, getattr(sys.modules.get("torch"), "Tensor", ()))


def lacks_memory(tensor: Any) -> bool:
    """Return whether a tensor has entries but no address, as a DTensor and other wrappers have."""
    try:
        start = tensor.data_ptr() - tensor.storage_offset() * tensor.element_size()
    except RuntimeError:  # it has not even a storage
        start = 0
    return not start and tensor.numel() > 0


def _detached(array: Any) -> Any:
    """Return an array of the same memory: PyTorch exports no tensor that requires a gradient."""
    return array.detach() if getattr(array, "requires_grad", False) else array


def view(array: Any) -> View:
    """Return the attributes of an array on a GPU, from its ``__cuda_array_interface__``."""
    if isinstance(array, View):
        return array
    # Building and reading the interface takes longer than launching a kernel.
    if type(array) is DeviceArray:
        number = array._number
        fields = array._pointer, array.shape, array.dtype, True, True, array._stream
    elif plain := _describer(type(array))(array):
        number, fields = plain[0], (*plain[1:], True, current_stream(array, plain[0]))
    else:
        number, fields = _from_interface(array)
    if number is None:
        return View._make(fields)
    located = tuple.__new__(_Located, fields)
    located.number = number
    return located


def plain_arrays(arrays: Sequence[Any]) -> list[Plain]:
    """Describe plain arrays of either CuPy or PyTorch that have entries; else return none."""
    if len(kinds := set(map(type, arrays))) > 1:
        return []
    found = list(map(_describer(kinds.pop()), arrays))
    return [] if None in found else found  # type: ignore[return-value]


def _describer_of(kind: type) -> Callable[[Any], Plain | None]:
    """Return the function for a type. A subclass may have changed what the attributes mean."""
    torch: Any = sys.modules.get("torch")
    if issubclass(kind, getattr(torch, "Tensor", ())):
        return _of_tensor if kind is torch.Tensor or kind is torch.nn.Parameter else _of_others
    return _of_cupy if kind is cupy_type() else _of_others


_describer: Callable[[type], Callable[[Any], Plain | None]] = functools.lru_cache(256)(
    _describer_of
)


def _of_others(_: Any) -> None:
    return None


def _of_cupy(array: Any) -> Plain | None:
    if (dtype := array.dtype).kind not in "fiu" or not array.size:
        return None
    data = array.data
    return data.device_id, data.ptr, array.shape, dtype, array.flags.c_contiguous


def _of_tensor(array: Any) -> Plain | None:
    if not array.is_cuda or (dtype := _numpy_dtype(array.dtype)) is None:
        return None
    try:
        number, pointer, shape = array.get_device(), array.data_ptr(), tuple(array.shape)
    except RuntimeError:  # a sparse tensor has no address
        return None
    if number < 0 or 0 in shape or pointer <= array.storage_offset() * dtype.itemsize:
        return None
    return number, pointer, shape, dtype, array.is_contiguous()


@functools.cache
def _numpy_dtype(of_torch: Any) -> np.dtype[Any] | None:
    found = re.fullmatch(r"torch\.(bfloat16|float(?:16|32|64)|u?int(?:8|16|32|64))", str(of_torch))
    return np.dtype(found[1]) if found else None


def current_stream(array: Any, number: int) -> int:
    """Return the handle of the stream that the library of a plain array now uses on a GPU."""
    if _describer(type(array)) is _of_cupy:
        return sys.modules["cupy"].cuda.get_current_stream(number).ptr or _LEGACY_STREAM
    # As Triton does: the public call builds a Stream, which takes as long as a launch.
    return sys.modules["torch"]._C._cuda_getCurrentRawStream(number)


def _from_interface(array: Any) -> tuple[int | None, tuple[Any, ...]]:
    """Return the number of the GPU if the array names it, and the fields of its `View`."""
    interface = _detached(array).__cuda_array_interface__
    shape = tuple(map(int, interface["shape"]))
    dtype = np.dtype(interface["typestr"])
    if dtype == np.dtype("V2"):
        dtype = _BFLOAT16
    strides = interface.get("strides")
    packed = strides is None or tuple(strides) == _packed(shape, dtype.itemsize)
    pointer, read_only = interface["data"]
    if 0 not in shape and (not pointer or (is_tensor(array) and lacks_memory(array))):
        raise TypeError(
            f"an array on a GPU must have memory of its own, got a {type(array).__name__} of "
            f"shape {shape} without an address; {NEEDS_MEMORY}"
        )
    stream = interface.get("stream")
    if stream is not None:
        stream = int(stream)
    elif is_tensor(array):  # PyTorch's interface has no stream
        stream = sys.modules["torch"].cuda.current_stream(array.device).cuda_stream
    elif hasattr(array, "block_until_ready"):  # nor has JAX's, which does not wait either
        array.block_until_ready()
        stream = _AWAITED_STREAM
    number = _named_number(array, pointer)
    if number is not None and library_of(array) == "cupy":  # its interface has the current GPU's
        stream = sys.modules["cupy"].cuda.get_current_stream(number).ptr or _LEGACY_STREAM
    return number, (int(pointer or 0), shape, dtype, packed, not read_only, stream or 0)


def _named_number(array: Any, pointer: int | None) -> int | None:
    if isinstance(array, DeviceArray):
        return array._number
    if library_of(array) == "cupy":
        return getattr(array.device, "id", None)
    if not pointer:
        with contextlib.suppress(AttributeError):  # only PyTorch and Numba are known
            return array.device.index if is_tensor(array) else array.gpu_data.context.device.id
    return None


def number_of(near: View) -> int:
    """Return the number of an array's GPU; the current one if an empty array does not tell."""
    if isinstance(near, _Located):
        return near.number
    module = required()
    return int(
        module.device_of(near.pointer) if near.pointer and near.size else module.current_device()
    )


def gpu_of(array: Any) -> int | None:
    """Return the number of the GPU of any object; None unless it is on one that we can use."""
    return number_of(view(array)) if is_device(array) and count() else None


def on(number: int | None) -> contextlib.AbstractContextManager[None]:
    """Make a GPU the current one inside the block, also for CuPy and Numba; None changes nothing.

    Unlike theirs, this guard creates no context on the GPU that was only the thread's default.
    """
    if number is None or number == (module := required()).current_device():
        return contextlib.nullcontext()
    return _on(module, number)


@contextlib.contextmanager
def _on(module: ModuleType, number: int) -> Iterator[None]:
    before = module.current_device()
    if number == before:
        yield
        return
    module.set_device(number)
    try:
        yield
    finally:
        module.restore_device(before)


def selected(near: View) -> contextlib.AbstractContextManager[None]:
    """Make the GPU of an array the current one inside the block."""
    return on(number_of(near))


def synchronize(near: View) -> None:
    """Wait for the stream of an array, on its GPU: all default streams have the same handle."""
    with selected(near):
        required().synchronize(near.stream)


def refuse_capture(near: View) -> None:
    """Raise ConfigError if a CUDA graph is capturing the stream of an array; it cannot wait."""
    if (module := cuda_module()) is not None and near.pointer:
        with selected(near):
            module.refuse_capture(near.stream)


def order(near: View, waiting: int, other: int) -> None:
    """Let a stream of an array's GPU wait for the work that is now on another; the host goes on."""
    if not _same(waiting, other):
        with selected(near):
            required().order(waiting, other)


def _same(stream: int, other: int) -> bool:
    return (stream or _LEGACY_STREAM) == (other or _LEGACY_STREAM)


def _packed(shape: tuple[int, ...], itemsize: int) -> tuple[int, ...]:
    return tuple(itemsize * int(np.prod(shape[i + 1 :], dtype=np.int64)) for i in range(len(shape)))


class DeviceArray:
    """An uninitialised vector in the memory of a GPU.

    Parameters
    ----------
    size : int
        Number of entries.
    dtype : dtype
    device : int, optional
        Number of the GPU. Default: the current one.

    Notes
    -----
    ``cupy.asarray(array)`` and ``torch.as_tensor(array)`` share the memory. It is freed with the
    last array that uses it. If the GPU has no free memory left, the array takes what CuPy, PyTorch
    or Numba have cached.
    """

    _shape: tuple[int, ...] | None = None
    _may_borrow = True

    @whole_numbers
    def __init__(self, size: int, dtype: Any, device: int | None = None) -> None:
        self.dtype = np.dtype(dtype)
        self.size = size
        self._owner: Any = _Memory(size * self.dtype.itemsize, device, self._may_borrow)
        self._pointer = self._owner.pointer
        self._number: int | None = self._owner.number
        self._stream = 0

    @property
    def shape(self) -> tuple[int, ...]:
        """One dimension, unless it is the result for another library's array of another shape."""
        return (self.size,) if self._shape is None else self._shape

    @property
    def nbytes(self) -> int:
        """Size in bytes."""
        return self.size * self.dtype.itemsize

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        return {
            "shape": self.shape,
            "typestr": self.dtype.str,
            "data": (self._pointer, False),
            "version": 3,
            "strides": None,
            "stream": int(self._stream) or _LEGACY_STREAM,  # None would say that no work is pending
        }

    @property
    def number(self) -> int:
        """Number of the GPU."""
        return number_of(view(self)) if self._number is None else self._number

    @property
    def pointer(self) -> int:
        """Address of the first entry."""
        return self._pointer

    @property
    def stream(self) -> int:
        """Handle of the CUDA stream on which kernels use it; 0 for the default stream."""
        return self._stream

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, part: slice) -> "DeviceArray":
        """Return a contiguous slice, a view of the same memory."""
        start, stop, step = part.indices(self.size)
        if step != 1:
            raise ValueError(f"the step of a slice must be 1, got {step}")
        return self._sharing(start, max(stop - start, 0), self.dtype)

    def __setitem__(self, part: slice, array: Any) -> None:
        """Copy a contiguous array on the same GPU to a slice of its size and dtype, and wait."""
        source, target = view(array), view(self[part])
        if (source.size, source.dtype, source.contiguous) != (target.size, target.dtype, True):
            raise ValueError(
                f"expected {target.size} contiguous entries of {target.dtype}, got the shape "
                f"{source.shape} and {source.dtype}"
            )
        copy(source, target)

    def view(self, dtype: Any) -> "DeviceArray":
        """Return a view of the same memory with another dtype."""
        dtype = np.dtype(dtype)
        return self._sharing(0, self.size * self.dtype.itemsize // dtype.itemsize, dtype)

    def _sharing(self, start: int, size: int, dtype: np.dtype[Any]) -> "DeviceArray":
        array = DeviceArray.__new__(DeviceArray)
        array.dtype, array.size, array._owner = dtype, size, self._owner
        array._pointer = self._pointer + start * self.dtype.itemsize
        array._stream = self._stream
        array._number = self._number if size else self.number  # its address would not tell
        return array


class UnpooledArray(DeviceArray):
    """Takes nothing that a library has cached, and so tells how much memory is free."""

    _may_borrow = False


def vector(array: Any, stream: int | None = None) -> DeviceArray:
    """Return a contiguous array on a GPU as a vector, a view of the same memory.

    With a `stream`, kernels on the view run there in place of the array's own.
    """
    v = view(array)
    shared = DeviceArray.__new__(DeviceArray)
    shared.dtype, shared.size, shared._owner, shared._pointer = v.dtype, v.size, array, v.pointer
    shared._stream = v.stream if stream is None else stream
    shared._number = v.number if isinstance(v, _Located) else None
    return shared


def as_array_of(xp: Any, array: Any) -> Any:
    """Return ``xp.asarray(array)``, but let only the GPU wait for a vector on the stream 0."""
    if not isinstance(array, DeviceArray) or array.stream:
        return xp.asarray(array)
    interface = array.__cuda_array_interface__ | {"stream": None}
    shared = xp.asarray(SimpleNamespace(__cuda_array_interface__=interface, owner=array))
    order(lent := view(shared), lent.stream, 0)
    return shared


def divide(array: Any, number: float) -> None:
    """Divide an array on a GPU in place, and wait."""
    array = _detached(array)
    v = view(array)
    with selected(v):
        if v.contiguous and v.dtype in (np.float32, np.float64):  # CuPy would flush subnormals
            required().divide(v.dtype.char, v.pointer, number, v.size, v.stream)
        elif hasattr(type(array), "__itruediv__"):
            array /= number
        else:
            array = as_array_of(cupy(), array)
            array /= number
        synchronize(view(array))


class _Memory:
    """Memory on a GPU that is freed with this object."""

    def __init__(self, size: int, device: int | None, may_borrow: bool = True) -> None:
        module, self.size = required(), size
        self.number: int = module.current_device() if device is None else device
        try:
            self.pointer: int = module.allocate(max(size, 1), self.number)
        except RuntimeError as error:
            if not may_borrow or "out of memory" not in str(error):
                raise
            if self._borrow():
                return
            self.pointer = module.allocate(max(size, 1), self.number)  # they have freed theirs
        _release_with(self, module.deallocate, self.pointer)

    def _borrow(self) -> bool:
        """Take a block from a library's pool, and return whether any has had one.

        A pool orders the reuse of a block on one stream only, and we use it on any. So this waits
        for the whole GPU, now and before the block goes back, as cudaFree does.
        """
        for make, byte, wait in _pools(self.number):
            with on(self.number), contextlib.suppress(Exception):  # each has errors of its own
                block = make(max(self.size, 1), dtype=byte)
                wait()
                self.pointer = view(block).pointer
                _release_with(self, _give_back, block, self.number, wait)
                return True
        return False


def _pools(number: int) -> Iterator[tuple[Callable[..., Any], Any, Callable[[], None]]]:
    """Yield for each library in use its ``empty``, its dtype of bytes, and its wait for the GPU."""
    if xp := sys.modules.get("cupy"):
        yield xp.empty, np.uint8, lambda: xp.cuda.Device().synchronize()
    if (torch := sys.modules.get("torch")) and torch.cuda.is_initialized():
        make = functools.partial(torch.empty, device=f"cuda:{number}")
        yield make, torch.uint8, lambda: torch.cuda.synchronize(number)
    if numba := sys.modules.get("numba.cuda"):
        yield numba.device_array, np.uint8, numba.synchronize


def _give_back(_block: Any, number: int, wait: Callable[[], None]) -> None:
    with on(number):
        wait()


def _release_with(owner: object, release: Callable[..., None], *arguments: Any) -> None:
    """At exit nothing is called: modules and the runtime may be gone, and the driver frees all."""
    weakref.finalize(owner, release, *arguments).atexit = False


def as_device(array: NDArray[Any], stream: int = 0) -> DeviceArray:
    """Copy a contiguous vector to the current GPU."""
    copy = DeviceArray(array.size, array.dtype)
    required().copy_to_device(copy._pointer, array.view(np.uint8), stream)
    return copy


def as_host(array: Any, out: NDArray[Any] | None = None) -> NDArray[Any]:
    """Copy a contiguous array on a GPU to the host, after the work on its stream."""
    v = view(array)
    if out is None:
        out = np.empty(v.shape, v.dtype)
    required().copy_to_host(out.reshape(-1).view(np.uint8), v.pointer, v.stream)
    return out


def to_device_like(array: NDArray[Any], like: Any) -> Any:
    """Copy a vector of the host to the GPU of `like`, as an array of the same library."""
    copy = empty(array.size, array.dtype, like)
    put(np.ascontiguousarray(array), copy)
    return copy


def put(array: NDArray[Any], target: Any) -> None:
    """Copy a contiguous vector of the host to a contiguous array on a GPU, and wait."""
    v = view(target)
    required().copy_to_device(v.pointer, array.view(np.uint8), v.stream)


def copy(source: View, target: View) -> None:
    """Copy a contiguous array to another one on the same GPU, and wait."""
    _copy(source, target, stream_of(source, target))
    synchronize(source)


def begin_copy(source: Any, target: Any) -> None:
    """As `copy`, but only in order on the streams of both arrays."""
    with joined(source := view(source), target := view(target)) as stream:
        _copy(source, target, stream)


def _copy(source: View, target: View, stream: int) -> None:
    required().copy(target.pointer, source.pointer, source.size * source.dtype.itemsize, stream)


def clear(array: Any) -> None:
    """Set all entries of a contiguous array on a GPU to 0."""
    v = view(array)
    required().fill(v.pointer, 0, v.size * v.dtype.itemsize, v.stream)


@whole_numbers
def pinned(size: int, dtype: Any, near: View | None = None) -> NDArray[Any]:
    """Return a new vector in pinned memory of the host, for fast copies to and from a GPU.

    It needs a context: that of the GPU of `near`, by default of the current one.
    """
    dtype = np.dtype(dtype)
    with on(None if near is None else number_of(near)):
        memory = required().PinnedMemory(size * dtype.itemsize)
    return np.frombuffer(memory, np.uint8).view(dtype)


def empty(size: int | tuple[int, ...], dtype: Any, like: Any) -> Any:
    """Return an uninitialised array of a size or shape, on the GPU and of the library of `like`."""
    size = as_int(size)
    library = library_of(like)
    dtype = np.dtype(dtype)
    if library == "cupy":
        with selected(view(like)):
            return cupy().empty(size, dtype)
    if is_tensor(like):
        torch = import_module("torch")
        return torch.empty(size, dtype=getattr(torch, dtype.name), device=like.device)
    if library == "numba":
        with selected(view(like)):
            return import_module("numba.cuda").device_array(size, dtype)
    shape = size if isinstance(size, tuple) else (size,)
    made = DeviceArray(math.prod(shape), dtype, number_of(view(like)))
    made._shape = shape
    return made


def empty_like(array: Any) -> Any:
    """As `empty`, with the shape and the dtype of an array, and in CuPy with its subclass."""
    found = view(array)
    made = empty(found.shape, found.dtype, array)
    is_subclass = type(made) is not type(array) and library_of(array) == "cupy"
    return made.view(type=type(array)) if is_subclass else made


class Stream:
    """A CUDA stream that does not wait for others, for copies that overlap with kernels."""

    @whole_numbers
    def __init__(self, number: int) -> None:
        self._module, self._number = required(), number
        self.handle: int = self._module.create_stream(number)
        _release_with(self, _destroy_stream, self._module, number, self.handle)

    def copy(self, to: int, address: int, nbytes: int) -> None:
        """Enqueue a copy from or to pinned memory."""
        with _on(self._module, self._number):
            self._module.begin_copy(to, address, nbytes, self.handle)

    def wait(self) -> None:
        """Wait for all copies."""
        with _on(self._module, self._number):
            self._module.synchronize(self.handle)


def _destroy_stream(module: ModuleType, number: int, handle: int) -> None:
    with _on(module, number):
        module.destroy_stream(handle)


def stream_of(*views: View) -> int:
    """Return the stream of the first array, after waiting for the streams of the others."""
    stream = next((v.stream for v in views if v.pointer), 0)
    for other in {v.stream: v for v in views if v.pointer and not _same(v.stream, stream)}.values():
        synchronize(other)
    return stream


def ordered(*views: View) -> contextlib.AbstractContextManager[int]:
    """Yield the stream of the first array, for kernels that are in order on the streams of all.

    The CUDA Array Interface lets the owner of an array go on with its stream at once. So with
    several streams, this waits for the others before the block, and for the kernels after it.
    """
    return _as_they_are(views) or _ordered(views)


def joined(*views: View) -> contextlib.AbstractContextManager[int]:
    """As `ordered`, but by events, so that the host does not wait."""
    return _as_they_are(views) or _joined(views)


def _as_they_are(views: tuple[View, ...]) -> contextlib.AbstractContextManager[int] | None:
    """Return an empty context if the arrays have one stream, and are on the current GPU."""
    first = views[0]
    stream = first.stream or _LEGACY_STREAM
    for one in views:
        if one.pointer and (
            (one.stream or _LEGACY_STREAM) != stream or one.stream is _AWAITED_STREAM
        ):
            return None
    if not first.pointer or 0 in first.shape or number_of(first) != required().current_device():
        return None
    return contextlib.nullcontext(first.stream)


@contextlib.contextmanager
def _ordered(views: tuple[View, ...]) -> Iterator[int]:
    used = [v for v in views if v.pointer]
    try:
        with selected(max(views, key=_has_entries)):
            yield stream_of(*used)
    finally:
        if len({v.stream or _LEGACY_STREAM for v in used}) > 1 or _is_awaited(views):
            synchronize(used[0])


@contextlib.contextmanager
def _joined(views: tuple[View, ...]) -> Iterator[int]:
    first = max(views, key=_has_entries)
    others = {v.stream for v in views if v.pointer}
    with selected(first):
        for other in others:
            order(first, first.stream, other)
        yield first.stream
        for other in others:
            order(first, other, first.stream)
        if _is_awaited(views):
            synchronize(first)


def _is_awaited(views: tuple[View, ...]) -> bool:
    return any(v.stream is _AWAITED_STREAM and v.pointer for v in views)


def _has_entries(near: View) -> bool:
    return 0 not in near.shape


class _Workspaces(threading.local):
    def __init__(self) -> None:
        self.kept: dict[tuple[int, int], _Memory] = {}


_workspaces = _Workspaces()


def workspace(size: int, near: View, stream: int) -> int:
    """Return the address of scratch memory for one kernel, on the GPU of the array `near`.

    All calls of one thread for the same GPU and stream share this memory.
    """
    return workspace_on(number_of(near), size, stream)


def workspace_on(number: int, size: int, stream: int) -> int:
    """Return the same on the GPU with a number."""
    key, kept = (number, stream), _workspaces.kept
    if key not in kept or kept[key].size < size:
        with on(number):
            required().synchronize(stream)  # earlier kernels may still use the old memory
        kept.pop(key, None)  # first, so that the two never add up
        kept[key] = _Memory(size, key[0])
    return kept[key].pointer


def free_workspace(near: View) -> None:
    """Free the `workspace` of an array's stream, whose kernels have ended."""
    _workspaces.kept.pop((number_of(near), near.stream), None)
