"""A fake GPU, for PyTorch's tensors: its CUDA build cannot run on tests/cuda/runtime.

`install` provides a module ``cupy`` whose arrays wrap those of NumPy:

- An array is never copied to the host implicitly: code that mixes host and GPU arrays, or passes
  one to NumPy, gets a TypeError, also where CuPy would copy silently.
- The kernels are the real ones, emulated on the memory of the host.
"""

import ctypes
import sys
from types import ModuleType, SimpleNamespace

import numpy as np
from emulated import emulated_module

from paropt_hpc.kernels import device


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
    device = None  # there is one GPU, so it needs no number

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
    cupy.cuda = SimpleNamespace()
    return cupy


def _asarray(given, dtype=None):
    if isinstance(given, ndarray):
        return given if dtype is None else given.astype(dtype)
    if device.is_device(given):
        view = device.view(given)
        return ndarray(on_host(view.pointer, view.shape, view.dtype))
    return ndarray(np.array(given, dtype))


def install(monkeypatch):
    """Install the GPU for a test; return its module ``cupy``, whose ``fake`` is ``_cuda``."""
    cupy, cuda = _module(), emulated_module()
    cupy.fake = cuda
    monkeypatch.delenv("PAROPT_BACKEND", raising=False)
    monkeypatch.setitem(sys.modules, "cupy", cupy)
    monkeypatch.setattr(device, "cuda_module", lambda: cuda)
    monkeypatch.setenv("EMULATED_UNIFIED_MEMORY", "1")
    return cupy
