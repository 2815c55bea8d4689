"""CUDA's driver API: launches of NVRTC's kernels, contexts, and the kind of an allocation.

The kernels run in the GPU's primary context, which is the one that PyTorch uses. The runtime has no
calls for the other two. They never load the driver: a process that has not loaded it has neither.
"""

import contextlib
import ctypes
import functools
import os
from collections.abc import Iterator
from ctypes import POINTER, byref, c_char_p, c_float, c_int, c_size_t, c_uint, c_uint64, c_void_p
from typing import Any

from paropt_hpc.kernels.device import View
from paropt_hpc.kernels.nvrtc import Nvrtc
from paropt_hpc.kernels.reference.few_bits import BITS, ROW, record_bytes

LIBRARY = "libcuda.so.1"
MAX_PIECES = 16  # of a gradient, which the kernels take where they lie; more are joined first

# cuda.h maps the plain names of the two functions with "_v2" to these.
SIGNATURES: dict[str, tuple[Any, ...]] = {
    "cuInit": (c_uint,),
    "cuGetErrorString": (c_int, POINTER(c_char_p)),
    "cuDeviceGet": (POINTER(c_int), c_int),
    "cuDeviceGetAttribute": (POINTER(c_int), c_int, c_int),
    "cuDevicePrimaryCtxRetain": (POINTER(c_void_p), c_int),
    "cuCtxPushCurrent_v2": (c_void_p,),
    "cuCtxPopCurrent_v2": (POINTER(c_void_p),),
    "cuModuleLoadData": (POINTER(c_void_p), c_char_p),
    "cuModuleGetFunction": (POINTER(c_void_p), c_void_p, c_char_p),
    "cuLaunchKernel": (c_void_p, *[c_uint] * 7, c_void_p, *[POINTER(c_void_p)] * 2),
}
_MULTIPROCESSORS, _MAJOR, _MINOR = 16, 75, 76  # of CUdevice_attribute
# As in csrc/cuda: a warp takes a row at a time.
_THREADS, WARPS, _BLOCKS_PER_MULTIPROCESSOR = 256, 8, 8
_TYPES = {"f": "float", "e": "paropt::Float16", "E": "paropt::BFloat16"}  # by NumPy's letters

_IS_LEGACY_CUDA_IPC_CAPABLE = 10  # of CUpointer_attribute


def _template(kernel: str, *arguments: object) -> str:
    return f"paropt::cuda::few_bits_kernels::{kernel}_kernel<{', '.join(map(str, arguments))}>"


_LOW_RANK = (
    "place", "dense_records", "sparse_records", "measure", "rescale", "project", "add_partials",
    "find_overlap", "remove_overlap", "deflate", "gather", "scatter", "count_idle", "write_mean",
    "update_units", "inner", "outer", "follow",
)  # fmt: skip

KERNELS: dict[tuple[str, int, str], str] = {
    ("combine", bits, ""): _template("combine", bits) for bits in BITS
} | {
    (kernel, bits, letter): _template(kernel, bits, name)
    for kernel in ("encode", "decode")
    for bits in BITS
    for letter, name in _TYPES.items()
}
"""The C++ name of each variant, by its pass, bits and type of gradient."""
KERNELS |= {(name, 0, ""): f"paropt::cuda::low_rank_kernels::{name}_kernel" for name in _LOW_RANK}


def has_gpu() -> bool:
    """Return whether NVIDIA's driver is installed and finds a GPU."""
    try:
        return bool(ctypes.CDLL(LIBRARY).cuInit(0) == 0)
    except OSError:
        return False


class _Messages(ctypes.Structure):
    _fields_ = (("bytes", c_void_p), ("count", c_size_t))


class _Update(ctypes.Structure):
    _fields_ = (("rate", c_float), ("surge", c_float))


class _Pieces(ctypes.Structure):
    _fields_ = (("count", c_size_t), ("at", c_uint64 * 3 * MAX_PIECES))


def _in_rows(pieces: list[View]) -> _Pieces:
    """Describe a gradient whose pieces each begin a row."""
    found = _Pieces(len(pieces))
    begin = 0
    for number, one in enumerate(pieces):
        found.at[number] = one.pointer, begin, begin + one.size
        begin += one.size + -one.size % ROW
    return found


def _pointer(array: View | None) -> c_void_p:
    return c_void_p(array and array.pointer)


class DriverKernels:
    """The functions of `_cuda` that `compress_gradients` needs, on the GPU of a number.

    The arrays are `View`s on one stream.
    It raises OSError without a driver, and RuntimeError if the compilation or a call fails.
    """

    def __init__(self, nvrtc: Nvrtc, number: int) -> None:
        self._library = ctypes.CDLL(LIBRARY)
        for name, arguments in SIGNATURES.items():
            getattr(self._library, name).argtypes = arguments
        self._call("cuInit", 0)
        self._device, self._context = c_int(), c_void_p()
        self._call("cuDeviceGet", byref(self._device), number)
        self._max_blocks = self._attribute(_MULTIPROCESSORS) * _BLOCKS_PER_MULTIPROCESSOR
        capability = 10 * self._attribute(_MAJOR) + self._attribute(_MINOR)
        compiled = nvrtc.compile(list(KERNELS.values()), capability)
        self._call("cuDevicePrimaryCtxRetain", byref(self._context), self._device)
        module, self._functions = c_void_p(), {key: c_void_p() for key in KERNELS}
        with self._in_context():
            self._call("cuModuleLoadData", byref(module), compiled.image)
            for key, function in self._functions.items():
                symbol = compiled.symbols[KERNELS[key]]
                self._call("cuModuleGetFunction", byref(function), module, symbol)

    def few_bits_encode(
        self, pieces: list[View], residual: View | None, square: View, bits: int, out: View
    ) -> None:
        """Queue the pass that quantises a gradient."""
        state = map(_pointer, (residual, square, out))
        self._launch(("encode", bits, pieces[0].dtype.char), square, _in_rows(pieces), *state)

    def few_bits_combine(
        self, messages: View, residual: View | None, square: View, bits: int, out: View
    ) -> None:
        """Queue the pass that quantises the mean of the messages."""
        inputs = _Messages(messages.pointer, messages.size // out.size), _pointer(residual)
        rows = c_size_t(square.size // ROW)
        self._launch(("combine", bits, ""), square, *inputs, _pointer(square), rows, _pointer(out))

    def few_bits_decode(
        self, messages: View, square: View, bits: int, rate: float, pieces: list[View], surge: float
    ) -> None:
        """Queue the pass that writes the mean of the messages."""
        count = messages.size // (square.size // ROW * record_bytes(bits))
        inputs = _Messages(messages.pointer, count), _pointer(square), _Update(rate, surge)
        outputs = _in_rows(pieces), _pointer(None)
        self._launch(("decode", bits, pieces[0].dtype.char), square, *inputs, *outputs)

    def low_rank_launch(self, name: str, blocks: int, argument: bytes, near: View) -> None:
        """Queue a kernel of ``csrc/cuda/low_rank.cuh``."""
        self._queue((name, 0, ""), blocks, near.stream, ctypes.create_string_buffer(argument))

    def _launch(self, key: tuple[str, int, str], entries: View, *arguments: Any) -> None:
        blocks = min(-(-entries.size // (ROW * WARPS)), self._max_blocks)
        self._queue(key, blocks, entries.stream, *arguments)

    def _queue(self, key: tuple[str, int, str], blocks: int, stream: int, *arguments: Any) -> None:
        grid, block = (blocks, 1, 1), (_THREADS, 1, 1)
        addresses = (c_void_p * len(arguments))(*map(ctypes.addressof, arguments))
        with self._in_context():
            function = self._functions[key]
            self._call("cuLaunchKernel", function, *grid, *block, 0, stream, addresses, None)

    @contextlib.contextmanager
    def _in_context(self) -> Iterator[None]:
        """Make the GPU's context current; autograd's thread may have none, or another GPU's."""
        self._call("cuCtxPushCurrent_v2", self._context)
        try:
            yield
        finally:
            self._library.cuCtxPopCurrent_v2(byref(c_void_p()))

    def _attribute(self, attribute: int) -> int:
        value = c_int()
        self._call("cuDeviceGetAttribute", byref(value), attribute, self._device)
        return value.value

    def _call(self, name: str, *arguments: object) -> None:
        if status := getattr(self._library, name)(*arguments):
            text = c_char_p()
            self._library.cuGetErrorString(status, byref(text))
            raise RuntimeError(f"{name}: {(text.value or b'unknown error').decode()} ({status})")


@functools.cache
def _driver() -> ctypes.CDLL | None:
    try:
        return ctypes.CDLL("libcuda.so.1", os.RTLD_LAZY | os.RTLD_NOLOAD)
    except OSError:
        return None


def context_functions() -> tuple[int, int] | None:
    """Return the addresses of cuCtxGetCurrent and cuCtxSetCurrent, or None without a driver.

    Unlike the other functions, this looks again for a driver that was missing, which takes longer.
    """
    if _driver() is None:
        _driver.cache_clear()
    if (driver := _driver()) is None:
        return None
    return _address(driver, "cuCtxGetCurrent"), _address(driver, "cuCtxSetCurrent")


def _address(driver: ctypes.CDLL, name: str) -> int:
    return ctypes.cast(driver[name], c_void_p).value or 0


def current_context() -> int:
    """Return the context of this thread; 0 if it has none."""
    context = c_void_p()
    if (driver := _driver()) is None or driver.cuCtxGetCurrent(byref(context)):
        return 0
    return context.value or 0


def set_context(context: int) -> None:
    """Replace the context of this thread; 0 leaves it without one."""
    if (driver := _driver()) is not None:
        driver.cuCtxSetCurrent(c_void_p(context))


@functools.cache
def primary_context(number: int) -> int:
    """Return the context that CUDA's runtime has on a GPU, valid for good; 0 without a driver."""
    handle = c_int()
    context = c_void_p()
    if (driver := _driver()) is not None and driver.cuDeviceGet(byref(handle), number) == 0:
        driver.cuDevicePrimaryCtxRetain(byref(context), handle)
    return context.value or 0


def is_shareable(address: int) -> bool:
    """Return whether cudaIpcGetMemHandle takes an allocation, as it takes those of cudaMalloc.

    It does not take managed memory, nor that of cudaMallocAsync or cuMemMap. The answer must not
    be kept: after a free, an allocation of another kind may get the address.
    """
    answer = c_uint64()  # the driver documents "a boolean", but not its width
    if (driver := _driver()) is not None:
        driver.cuPointerGetAttribute(byref(answer), _IS_LEGACY_CUDA_IPC_CAPABLE, c_uint64(address))
    return bool(answer.value)
