"""Lets tensors of the host take the way of an NVIDIA GPU through compress_gradients.

NVRTC is the real one. The driver is tests/cuda/emulation/driver.cpp, which interprets its PTX, and
the streams are those of tracked_streams.py.
"""

import ctypes
import functools
import weakref

import torch
import tracked_streams
from stand_in_driver import Driver
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from paropt_hpc.kernels.gpu import driver as cuda_driver
from paropt_hpc.kernels.nvrtc import Nvrtc
from paropt_hpc.torch.compression import gpu
from paropt_hpc.torch.compression.plain_torch import TorchOperations

CUDA = 13
_compile = Nvrtc.compile


class Work(TorchDispatchMode):
    """Counts the operations of PyTorch that a GPU would launch, and the bytes that they move.

    A collective is a launch, but its bytes are NCCL's own.
    """

    launches = nbytes = 0

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        name = operation.overloadpacket.__name__
        if name == "split_with_sizes_copy":
            assert args[0].numel(), "on CUDA this ends the process by SIGFPE"
        tracked_streams.Streams.waits += name in tracked_streams.READING
        result = operation(*args, **kwargs or {})
        if not operation.is_view and "empty" not in name:
            self.launches += 1
            touched = [] if operation.namespace == "c10d" else tree_leaves((args, kwargs, result))
            self.nbytes += sum(one.nbytes for one in touched if isinstance(one, torch.Tensor))
        return result


@functools.cache
def compiled(cuda, capability):
    return _compile(Nvrtc(cuda), list(cuda_driver.KERNELS.values()), capability)


def damage(patch, kernel, old, new):
    """Let NVRTC replace a text in the PTX of the first kernel with a name."""
    right = compiled(CUDA, 76)
    symbol = next(symbol for name, symbol in right.symbols.items() if kernel in name)
    head, entry, rest = right.image.partition(b".entry " + symbol)
    body, end, rest = rest.partition(b"\n}")
    assert old.encode() in body
    image = head + entry + body.replace(old.encode(), new.encode()) + end + rest
    patch.setattr(Nvrtc, "compile", lambda *_: right._replace(image=image))
    gpu.checked_kernels.cache_clear()


def install(patch, path):
    """Return the driver and the streams."""
    driver, streams, allowed = (
        Driver(path),
        tracked_streams.install(patch),
        weakref.WeakKeyDictionary(),
    )
    address_of, queue, empty = torch.Tensor.data_ptr, cuda_driver.DriverKernels._queue, torch.empty
    streams.is_broken = lambda: driver["is_broken"].value

    def data_ptr(tensor):
        """Kernels may access the tensors whose address has been asked for, while these live."""
        for address, storage in tracked_streams.storages(tensor).items():
            if allowed.get(storage) != address:
                allowed[storage] = address
                driver.allow(address, storage.nbytes())
                weakref.finalize(storage, driver.allow, address, 0)
        return address_of(tensor)

    def tracked(kernels, key, blocks, stream, *arguments):
        assert stream == streams.current.cuda_stream
        queue(kernels, key, blocks, stream, *arguments)
        streams.use(driver.touched())

    def garbage(*arguments, **options):
        made = empty(*arguments, **options)
        ctypes.memset(address_of(made), 0xFF, made.nbytes * made.is_cpu)
        return made

    def copied_from_host(ops, array):
        if not isinstance(array, torch.Tensor):
            streams.current.synchronize()
            array = torch.as_tensor(array).clone()
        return array

    patch.setattr(torch.Tensor, "data_ptr", data_ptr)
    patch.setattr(torch, "empty", garbage)
    patch.setattr(TorchOperations, "placed", copied_from_host)
    patch.setattr(cuda_driver.DriverKernels, "_queue", tracked)
    patch.setattr(cuda_driver, "LIBRARY", str(path))
    patch.setattr(Nvrtc, "compile", lambda _, kernels, capability: compiled(CUDA, capability))
    patch.setattr(gpu, "cuda_version", lambda device: CUDA)
    patch.setattr(gpu, "cuda_module", lambda: None)
    return driver, streams
