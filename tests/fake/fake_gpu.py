"""A fake GPU, for tests of the code around the kernels.

`install` provides a module ``cupy`` whose arrays wrap those of NumPy:

- An array is never copied to the host implicitly: code that mixes host and GPU arrays, or passes
  one to NumPy, gets a TypeError, also where CuPy would copy silently.
- Copies on a stream happen only when the stream is synchronised: code that does not wait reads
  the old data.
- The kernels are those of the reference implementation.
"""

import ctypes
import sys
from collections import defaultdict
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest

from paropt_hpc.kernels import device, memory, reference
from paropt_hpc.kernels.reference import few_bits as reference_few_bits

GPUS = 2


def on_host(pointer, shape, dtype):
    """Return the memory at an address as a NumPy array."""
    nbytes = int(np.prod(shape, dtype=np.int64)) * np.dtype(dtype).itemsize
    raw = (ctypes.c_uint8 * nbytes).from_address(pointer) if nbytes else bytearray()
    return np.frombuffer(raw, np.uint8).view(dtype).reshape(shape)


def unwrap(given):
    """Return arguments for NumPy; refuse an array of the host."""
    if isinstance(given, ndarray):
        return given._host
    if isinstance(given, np.ndarray) and given.ndim:
        raise TypeError("an array of the host was passed to one on the GPU")
    if isinstance(given, tuple | list):
        return type(given)(unwrap(one) for one in given)
    if isinstance(given, dict):
        return {name: unwrap(one) for name, one in given.items()}
    return given


def wrap(result):
    if isinstance(result, tuple | list):
        return type(result)(wrap(one) for one in result)
    # As in CuPy, a reduction returns an array without dimensions, which is copied when it is read.
    return ndarray(np.asarray(result)) if isinstance(result, np.ndarray | np.generic) else result


def wrapped(function):
    def call(*arguments, **options):
        return wrap(function(*unwrap(arguments), **unwrap(options)))

    return call


class ndarray:
    """An array on the GPU."""

    __module__ = "cupy"
    __array_ufunc__ = None

    def __init__(self, host):
        self._host = host

    def __array__(self, *_, **__):
        raise TypeError("Implicit conversion to a NumPy array is not allowed.")

    @property
    def __cuda_array_interface__(self):
        host = self._host
        strides = None if host.flags.c_contiguous else host.strides
        info = {"shape": host.shape, "typestr": host.dtype.str, "version": 3, "strides": strides}
        return info | {"data": (host.ctypes.data, not host.flags.writeable), "stream": 1}

    def get(self):
        return self._host.copy()

    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        found = getattr(self._host, name)
        return wrapped(found) if callable(found) else wrap(found)

    def __getitem__(self, key):
        return wrap(self._host[unwrap(key)])

    def __setitem__(self, key, value):
        self._host[unwrap(key)] = unwrap(value)

    def __len__(self):
        return len(self._host)

    def __float__(self):
        return float(self._host)

    def __int__(self):
        return int(self._host)

    def __bool__(self):
        return bool(self._host)


def _operator(name):
    def apply(self, *others):
        # NumPy's own operator would first try that of the other operand.
        result = getattr(self._host, name)(*map(unwrap, others))
        if name.startswith("__i") and name != "__invert__":
            assert result is self._host
            return self
        return wrap(result)

    return apply


for _name in ("add", "sub", "mul", "truediv", "pow", "mod", "matmul", "and", "or", "xor"):
    for _kind in ("", "r", "i"):
        setattr(ndarray, f"__{_kind}{_name}__", _operator(f"__{_kind}{_name}__"))
for _name in ("neg", "abs", "invert", "lt", "le", "gt", "ge", "eq", "ne"):
    setattr(ndarray, f"__{_name}__", _operator(f"__{_name}__"))
ndarray.__hash__ = None


class Cuda:
    """The module ``_cuda``, without kernels."""

    def __init__(self):
        self.memory, self.queues, self.log = {}, defaultdict(list), []
        self.device, self.streams = 0, 100

    PinnedMemory = staticmethod(bytearray)

    def device_count(self):
        return GPUS

    def device_info(self, number):
        return "fake", 9, 0, 1 << 30, f"{self.device_uuid + number:032x}"

    device_uuid = 0

    def current_device(self):
        return self.device

    def set_device(self, number):
        self.device = number

    def device_of(self, address):
        return self.device

    def allocate(self, nbytes, number):
        made = np.empty(nbytes, np.uint8)
        self.memory[made.ctypes.data] = made
        return made.ctypes.data

    def deallocate(self, address):
        del self.memory[address]

    def create_stream(self, number):
        self.streams += 1
        return self.streams

    def destroy_stream(self, stream):
        self.synchronize(stream)

    def synchronize(self, stream):
        queue = self.queues.pop(stream, [])
        for move in queue:
            ctypes.memmove(*move)

    def begin_copy(self, to, address, nbytes, stream):
        self.log.append(nbytes)
        self.queues[stream].append((to, address, nbytes))

    def copy_to_device(self, to, array, stream):
        self.log.append(array.nbytes)
        ctypes.memmove(to, array.ctypes.data, array.nbytes)

    def copy_to_host(self, array, address, stream):
        self.log.append(array.nbytes)
        ctypes.memmove(array.ctypes.data, address, array.nbytes)

    def copy(self, to, address, nbytes, stream):
        ctypes.memmove(to, address, nbytes)

    def fill(self, to, value, nbytes, stream):
        ctypes.memset(to, value, nbytes)

    def divide(self, letter, address, divisor, n, stream):
        on_host(address, (n,), letter)[:] /= divisor

    def why_no_device(self):
        return "the driver is too old"


class Kernels:
    """The reference kernels, for arrays on the GPU."""

    _as_bytes = ("encode_message", "encode_full_message")

    def __getattr__(self, name):
        kernel = getattr(reference_few_bits if name.startswith("few_bits") else reference, name)

        def call(*arguments):
            given = [self._host(name, one) for one in arguments]
            if name == "scatter_add":
                assert (np.diff(given[1].astype(np.int64)) > 0).all(), "indices must ascend"
            return wrap_arrays(kernel(*given))

        return call

    def _host(self, name, given):
        if isinstance(given, np.ndarray) and given.dtype != np.uint64:  # the words of a hint
            raise TypeError(f"{name} got an array of the host")
        if isinstance(given, list):
            return [self._host(name, one) for one in given]
        if not device.is_device(given):
            return given
        view = device.view(given)
        host = on_host(view.pointer, view.shape, view.dtype)
        plain = name in self._as_bytes and host.dtype.kind == "f"
        return host.view(np.uint8) if plain else host


def wrap_arrays(result):
    if isinstance(result, tuple):
        return tuple(ndarray(one) if isinstance(one, np.ndarray) else one for one in result)
    return result


class Nccl(SimpleNamespace):
    """All-reduce by MPI, in place of NCCL's."""

    available = True
    NCCL_SUM, NCCL_MIN, NCCL_MAX = "SUM", "MIN", "MAX"
    NCCL_FLOAT32, NCCL_FLOAT64, NCCL_INT32, NCCL_INT64 = "f4", "f8", "i4", "i8"

    @staticmethod
    def get_unique_id():
        return ("name", 1)

    class NcclCommunicator:
        def __init__(self, size, name, rank):
            assert name == ("name", 1)

        def allReduce(self, source, target, count, kind, op, stream):
            from mpi4py import MPI

            values = on_host(target, (count,), kind)
            MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, values, getattr(MPI, op))


class Device:
    used = None

    def __init__(self, number):
        self.number = number

    def use(self):
        Device.used = self.number

    def __enter__(self):
        return self

    def __exit__(self, *_):
        return None


def _proxy(of):
    class Proxy:
        def __getattr__(self, name):
            found = getattr(of, name)
            if isinstance(found, ModuleType):
                return _proxy(found)
            if isinstance(found, np.ufunc):
                function = wrapped(found)
                function.at = wrapped(found.at)
                return function
            return found if isinstance(found, type) or not callable(found) else wrapped(found)

    return Proxy()


def _module():
    cupy = ModuleType("cupy")
    names = _proxy(np)
    cupy.__getattr__ = lambda name: getattr(names, name)
    cupy.ndarray = ndarray
    cupy.asnumpy = lambda array: array.get() if isinstance(array, ndarray) else np.asarray(array)
    cupy.asarray = _asarray
    cupy.array = lambda given, dtype=None: _asarray(given, dtype).copy()
    cupy.cuda = SimpleNamespace(
        Device=Device, runtime=SimpleNamespace(runtimeGetVersion=lambda: 12080)
    )
    return cupy


def _asarray(given, dtype=None):
    if isinstance(given, ndarray):
        return given if dtype is None else given.astype(dtype)
    if device.is_device(given):
        view = device.view(given)
        return ndarray(on_host(view.pointer, view.shape, view.dtype))
    return ndarray(np.array(given, dtype))


def install(monkeypatch, uuid=0):
    """Install the GPU for a test; return its module ``cupy``, whose ``fake`` is the `Cuda`."""
    cupy, cuda = _module(), Cuda()
    cuda.device_uuid = uuid
    cupy.fake = cuda
    monkeypatch.delenv("PAROPT_BACKEND", raising=False)
    monkeypatch.setitem(sys.modules, "cupy", cupy)
    monkeypatch.setitem(sys.modules, "cupy.cuda.nccl", Nccl())
    monkeypatch.setattr(device, "cuda_module", lambda: cuda)
    monkeypatch.setattr(memory._Device, "kernels", lambda self: Kernels())
    return cupy


class DeviceNDArray:
    """An array of Numba: memory and a stream, without arithmetic, `get` or `copy`."""

    __module__ = "numba.cuda.cudadrv.devicearray"

    def __init__(self, host, stream=None):
        self._host, self._stream = host, stream
        for name in "shape", "size", "ndim", "dtype", "nbytes":
            setattr(self, name, getattr(host, name))

    @property
    def __cuda_array_interface__(self):
        return self._host.__array_interface__ | {"stream": self._stream}

    def copy_to_host(self):
        return self._host.copy()

    def __getitem__(self, key):
        return DeviceNDArray(self._host[key], self._stream)

    def __setitem__(self, key, value):
        self._host[key] = getattr(value, "_host", value)

    def __len__(self):
        return len(self._host)


def install_numba(monkeypatch):
    """Install the GPU without CuPy; return ``numba.cuda``, whose ``fake`` is the `Cuda`."""
    cuda = SimpleNamespace(
        fake=install(monkeypatch).fake,
        to_device=lambda host, stream=None: DeviceNDArray(host.copy(), stream),
        device_array=lambda size, dtype: DeviceNDArray(np.empty(size, dtype)),
    )
    for name, module in ("cupy", None), ("numba", ModuleType("numba")), ("numba.cuda", cuda):
        monkeypatch.setitem(sys.modules, name, module)
    return cuda


def real_or_fake(kind, monkeypatch):
    """Return the array module for a test: CuPy if there is a GPU, or the fake one."""
    if kind == "fake":
        return install(monkeypatch)
    if device.count() == 0:
        pytest.skip(f"no GPU can be used here: {device.why_none()}")
    return pytest.importorskip("cupy", reason="CuPy is not installed")
