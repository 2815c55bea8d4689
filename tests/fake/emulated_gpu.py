"""Lets tensors of the host take the way of an NVIDIA GPU through compress_gradients.

NVRTC is the real one. The driver is tests/cuda/emulation/driver.cpp, and the streams are imitated:
they run all work at once. It changes the process for good, so only a process of its own uses it.
"""

import contextlib
import ctypes
import itertools
import time
from types import SimpleNamespace

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from paropt_hpc.kernels import cuda_driver
from paropt_hpc.torch.compression import gpu, lanes

CUDA = 13
FAULTS = ["none", "refuses image", "refuses launch", "computes wrongly", "breaks context"]


class Driver:
    """The variables of the stand-in."""

    def __init__(self, path):
        self.library = ctypes.CDLL(path)

    def __getitem__(self, name):
        kind = ctypes.c_int if name in ("fault", "is_broken") else ctypes.c_size_t
        return kind.in_dll(self.library, f"stand_in_{name}")


class Stream:
    handles = itertools.count(1 << 40)  # too large for a C int

    def __init__(self, device=None, priority=0):
        self.cuda_stream, self.priority = next(self.handles), priority

    def wait_stream(self, other):
        pass

    def synchronize(self):
        Streams.waits += 1


class Event:
    """The clock of this GPU is that of the host, times `pace`."""

    pace = 1.0

    def __init__(self, enable_timing):
        assert enable_timing

    def record(self, stream):
        self.milliseconds = 1000 * self.pace * time.perf_counter()

    def synchronize(self):
        self.is_over = True

    def elapsed_time(self, later):
        assert self.is_over
        assert later.is_over
        return later.milliseconds - self.milliseconds


class Streams:
    """What compress_gradients uses of torch.cuda."""

    Stream, Event, waits = Stream, Event, 0

    def __init__(self, driver):
        self._driver, self._current = driver, Stream()

    def get_device_properties(self, device):
        return SimpleNamespace(multi_processor_count=1)

    def current_stream(self, device):
        return self._current

    @contextlib.contextmanager
    def stream(self, stream):
        before, self._current = self._current, stream
        try:
            yield
        finally:
            self._current = before

    def synchronize(self, device):
        Streams.waits += 1
        if self._driver["is_broken"].value:
            raise RuntimeError("CUDA error: unspecified launch failure")


class Work(TorchDispatchMode):
    """Counts the operations of PyTorch that a GPU would launch, and the bytes that they move.

    A collective is a launch, but its bytes are NCCL's own.
    """

    launches = nbytes = 0

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        name = operation.overloadpacket.__name__
        if name == "split_with_sizes_copy":
            assert args[0].numel(), "on CUDA this ends the process by SIGFPE"
        result = operation(*args, **kwargs or {})
        if not operation.is_view and "empty" not in name:
            self.launches += 1
            touched = [] if operation.namespace == "c10d" else tree_leaves((args, kwargs, result))
            self.nbytes += sum(one.nbytes for one in touched if isinstance(one, torch.Tensor))
        return result


def install(path):
    """Return the driver and the streams."""
    driver = Driver(path)
    streams = Streams(driver)
    cuda_driver.LIBRARY = path
    lanes.is_host, lanes.streams_of = lambda device: False, lambda device: streams
    gpu.cuda_version, gpu.cuda_module = lambda device: CUDA, lambda: None
    return driver, streams
