"""Arrays on a GPU: their attributes, their memory, copies, and the steps in which kernels run.

Any object with ``__cuda_array_interface__`` is such an array: those of CuPy, PyTorch and Numba, and
`DeviceArray`, which needs none of these packages. ``csrc/bindings/cuda/span.hpp`` reads them for
the kernels, by the functions here.
"""

import contextlib
import functools
import math
import re
import sys
import weakref
from collections.abc import Callable, Iterator
from importlib import import_module
from types import ModuleType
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


class _Awaited(int):
    """The stream of a library that orders nothing behind our kernels, so that the host waits."""


_in_use: Any = None  # the module of CUDA kernels, once it has found a GPU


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


def required() -> Any:
    """Return the module of CUDA kernels, or raise ConfigError if there is none or no GPU."""
    global _in_use
    if (module := cuda_module()) is None or (module is not _in_use and not module.device_count()):
        raise ConfigError(why_none())
    _in_use = module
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
    if type(array) is DeviceArray:
        return import_module("paropt_hpc.kernels.gpu.creation")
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
    #: handle of the CUDA stream on which the array is computed; 0 or 1 for the default stream
    stream: int

    @property
    def size(self) -> int:
        """Number of entries."""
        return math.prod(self.shape)


class _Located(View):
    """Of an array that names its GPU. That spares a query, and an empty array has no address."""

    number: int


def located(number: int | None, fields: tuple[Any, ...]) -> View:
    """Return the `View` with these fields, on a GPU that may be unknown."""
    if number is None:
        return View._make(fields)
    found = tuple.__new__(_Located, fields)
    found.number = number
    return found


_OTHER, _OURS, _VIEW, _CUPY, _TENSOR, _NUMPY = range(6)


def _kind_of(kind: type) -> int:
    """Return how to read a type. A library's subclass may have changed what the attributes mean."""
    if issubclass(kind, (DeviceArray, View)):
        return _VIEW if issubclass(kind, View) else _OURS
    if issubclass(kind, np.ndarray):
        return _NUMPY
    if (torch := sys.modules.get("torch")) and issubclass(kind, getattr(torch, "Tensor", ())):
        return _TENSOR if kind is torch.Tensor or kind is torch.nn.Parameter else _OTHER
    return _CUPY if kind is cupy_type() else _OTHER


kind_of: Callable[[type], int] = functools.lru_cache(256)(_kind_of)


def is_device(array: Any) -> bool:
    """Return whether an object has ``__cuda_array_interface__``; False for a NumPy array."""
    if isinstance(array, np.ndarray):
        return False
    if (kind := kind_of(type(array))) == _TENSOR and array.is_cuda and numpy_dtype(array.dtype):
        return bool(array.layout is sys.modules["torch"].strided)
    return kind in (_OURS, _VIEW, _CUPY) or hasattr(_detached(array), "__cuda_array_interface__")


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
    if (kind := kind_of(type(array))) == _VIEW:
        return array
    if kind == _OURS:
        fields = array._pointer, array.shape, array.dtype, True, True, array._stream
        return located(array._number, fields)
    # Building and reading the interface takes longer than launching a kernel.
    plain = kind in (_CUPY, _TENSOR) and (module := cuda_module()) and module.describe(array)
    return located(*plain) if plain else view_of_interface(array)


@functools.cache
def numpy_dtype(of_torch: Any) -> np.dtype[Any] | None:
    """Return that of a dtype of PyTorch, if the kernels know it."""
    found = re.fullmatch(r"torch\.(bfloat16|float(?:16|32|64)|u?int(?:8|16|32|64))", str(of_torch))
    return np.dtype(found[1]) if found else None


def current_stream(array: Any, number: int) -> int:
    """Return the handle of the stream that the library of a plain array now uses on a GPU."""
    if kind_of(type(array)) == _CUPY:
        return sys.modules["cupy"].cuda.get_current_stream(number).ptr or _LEGACY_STREAM
    # As Triton does: the public call builds a Stream, which takes as long as a launch.
    return sys.modules["torch"]._C._cuda_getCurrentRawStream(number) or _LEGACY_STREAM


def view_of_interface(array: Any) -> View:
    """Do what `view` does, for any library."""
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
    elif hasattr(array, "block_until_ready"):  # nor has JAX's, which may reuse the memory at once
        array.block_until_ready()
        stream = _Awaited(_LEGACY_STREAM)
    number = _named_number(array, pointer)
    if number is not None and library_of(array) == "cupy":  # its interface has the current GPU's
        stream = sys.modules["cupy"].cuda.get_current_stream(number).ptr
    stream = stream or _LEGACY_STREAM  # 0 is for our own arrays, which belong to the open step
    return located(number, (int(pointer or 0), shape, dtype, packed, not read_only, stream))


def _named_number(array: Any, pointer: int | None) -> int | None:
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
    module.set_device(number)
    try:
        yield
    finally:
        module.restore_device(before)


def selected(near: View) -> contextlib.AbstractContextManager[None]:
    """Make the GPU of an array the current one inside the block."""
    return on(number_of(near))


def step(near: Any) -> Any:
    """Return the context of an array's GPU and stream; ``csrc/bindings/cuda/context.hpp`` has it.

    Its ``with`` block is a *step*: the calls in it only enqueue their work on that stream, and the
    outermost block waits at its end. Our own arrays belong to the open step.
    """
    return required().context(near)


def open_step() -> Any:
    """Return the context of this thread's step, or None."""
    return _in_use and _in_use.open_step()


def finish(near: Any, then: Callable[[], object] | None = None) -> None:
    """Wait for the stream of an array and make a call; in a step, leave both to its next wait."""
    step(near).then(then)


def synchronize(*arrays: Any) -> None:
    """Wait for the streams of some arrays on one GPU, also in a step."""
    required().wait(arrays)


@contextlib.contextmanager
def transfer() -> Iterator[None]:
    """Let the clock of an open step count the block as communication."""
    if gpu := open_step():
        gpu.mark(True)
    yield
    if gpu:
        gpu.mark(False)


def refuse_capture(near: Any) -> None:
    """Raise ConfigError if a CUDA graph is capturing the stream of an array; it cannot wait."""
    if (module := cuda_module()) is not None and (found := view(near)).pointer:
        module.refuse_capture(vector(found))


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
    ndim = property(lambda self: len(self.shape), doc="Number of dimensions.")
    itemsize = property(lambda self: self.dtype.itemsize, doc="Bytes of an entry.")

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
        ours = gpu.stream if (gpu := open_step()) and gpu.number == self.number else _LEGACY_STREAM
        if not (self._stream or gpu):
            required().note_shared_array()
        return {
            "shape": self.shape,
            "typestr": self.dtype.str,
            "data": (self._pointer, False),
            "version": 3,
            "strides": None,
            "stream": int(self._stream) or ours,  # None would say that no work is pending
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

    def __array__(self, *_: Any, **__: Any) -> NDArray[Any]:
        raise TypeError("NumPy cannot read an array on a GPU; copy it by device.as_host")

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, part: slice) -> "DeviceArray":
        """Return a contiguous slice, a view of the same memory."""
        start, stop, step = part.indices(self.size)
        if step != 1:
            raise ValueError(f"the step of a slice must be 1, got {step}")
        return self._sharing(start, max(stop - start, 0), self.dtype)

    def __setitem__(self, part: slice, values: Any) -> None:
        """Copy a contiguous array of its size, or values of the host, to a slice, and wait."""
        target = self[part]
        if is_device(values):
            _convert(view(values), target)
        elif np.isscalar(values) and not any(np.array(values, self.dtype).tobytes()):
            clear(target)
        else:
            put(np.ascontiguousarray(np.broadcast_to(values, target.size), self.dtype), target)
        finish(target)

    def __reduce__(self) -> tuple[Any, ...]:
        """Let copies and pickles have the values, and not the address."""
        return as_device, (as_host(self),)

    def copy(self) -> "DeviceArray":
        """Return a copy on the same GPU."""
        made = empty(self.shape, self.dtype, self)
        made[:] = self
        return made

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
    """Comes from cudaMalloc, and takes nothing that a library has cached."""

    _may_borrow = False


def _convert(source: View, target: DeviceArray) -> None:
    are_floats = source.dtype.char in "fdeE" and target.dtype.char in "fdeE"
    is_alike = source.dtype == target.dtype
    if source.size != target.size or not source.contiguous or not (is_alike or are_floats):
        raise ValueError(
            f"expected {target.size} contiguous entries of {target.dtype}, got the shape "
            f"{source.shape} and {source.dtype}"
        )
    if not is_alike:
        required().pack([source], target)
    elif source.pointer != target.pointer:
        required().copy(source, target)


def nothing_on(number: int) -> View:
    """Return an empty array on a GPU."""
    return located(number, (0, (0,), np.dtype(np.uint8), True, True, 0))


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


def divide(array: Any, number: float) -> None:
    """Divide an array on a GPU in place, and wait."""
    array = _detached(array)
    v = view(array)
    with selected(v):
        if v.contiguous and v.dtype in (np.float32, np.float64):  # CuPy would flush subnormals
            required().divide(v, number)
        elif hasattr(type(array), "__itruediv__"):
            array /= number
        else:
            array = cupy().asarray(array)
            array /= number
        finish(vector(array))


class _Memory:
    """Memory on a GPU that is freed with this object."""

    def __init__(self, size: int, device: int | None, may_borrow: bool = True) -> None:
        module, self.size = required(), size
        self.number: int = module.current_device() if device is None else device
        self.pointer: int = size and module.allocate(size, self.number)
        if not size:  # to free even one byte, CUDA would wait for the whole GPU
            return
        if not self.pointer and may_borrow:
            if self._borrow():
                return
            self.pointer = module.allocate(size, self.number)  # they have freed theirs
        if not self.pointer:
            raise RuntimeError(
                f"GPU {self.number} is out of memory: {size:,} bytes are needed, and "
                f"{free_bytes(self.number):,} are free; free some, or use smaller arrays"
            )
        _release_with(self, module.deallocate, self.pointer)

    def _borrow(self) -> bool:
        """Take a block from a library's pool, and return whether any has had one.

        A pool orders the reuse of a block on one stream only, and we use it on any. So this waits
        for the whole GPU, now and before the block goes back, as cudaFree does.
        """
        for make, byte, wait in _pools(self.number):
            with on(self.number), contextlib.suppress(Exception):  # each has errors of its own
                block = make(self.size, dtype=byte)
                wait()
                self.pointer = view(block).pointer
                _release_with(self, _give_back, block, self.number, wait)
                return True
        return False


def free_bytes(number: int) -> int:
    """Return the memory of a GPU that no process and no library's pool holds."""
    return int(required().free_bytes(number))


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
    put(array, vector(copy, stream))
    return copy


def as_host(array: Any, out: NDArray[Any] | None = None) -> NDArray[Any]:
    """Copy a contiguous array on a GPU to the host, after the work on its stream."""
    v = view(array)
    if out is None:
        out = np.empty(v.shape, v.dtype)
    required().copy(v, out, waits=True)
    return out


def to_device_like(array: NDArray[Any], like: Any) -> Any:
    """Copy a vector of the host to the GPU of `like`, as an array of the same library."""
    copy = empty(array.size, array.dtype, like)
    put(np.ascontiguousarray(array), copy)
    return copy


def put(array: NDArray[Any], target: Any) -> None:
    """Copy a contiguous vector of the host to a contiguous array on a GPU, and wait."""
    required().copy(array, target, waits=True)


def copy(source: View, target: View) -> None:
    """Copy a contiguous array to another one on the same GPU, and wait."""
    required().copy(source, target)
    finish(source)


def clear(array: Any) -> None:
    """Set all entries of a contiguous array on a GPU to 0."""
    required().fill(array, 0)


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
        self.native = required().Stream(number)
        self.handle: int = self.native.handle

    def copy(self, to: int, address: int, nbytes: int) -> None:
        """Enqueue a copy from or to pinned memory."""
        self.native.copy(to, address, nbytes)

    def wait(self) -> None:
        """Wait for all copies."""
        self.native.wait()


def stream_of(*views: View) -> int:
    """Return the stream of the first array, after waiting for the streams of the others."""
    stream = next((v.stream for v in views if v.pointer), 0)
    for other in views:
        if other.pointer and (other.stream or _LEGACY_STREAM) != (stream or _LEGACY_STREAM):
            synchronize(other)
    return stream


def workspace(size: int, near: View, stream: int) -> int:
    """Return the address of scratch memory for one kernel, on the GPU of the array `near`.

    All calls of one thread for the same GPU and stream share this memory.
    """
    return int(step(vector(near, stream)).workspace(size))
