"""What CuPy and PyTorch may assume of the package, and the package of their memory."""

from types import SimpleNamespace

import cupy
import numpy as np
import pytest
import torch
import torch.distributed as dist
from spinning import spin
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard

from paropt_hpc import Averager
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import device, reduce
from paropt_hpc.kernels.gpu.driver import is_shareable

ALLOCATORS = {
    "pool": lambda size: cupy.cuda.MemoryPool().malloc(size),
    "managed": cupy.cuda.malloc_managed,
    "async": cupy.cuda.malloc_async,
}


@pytest.mark.parametrize("put", [cupy.asarray, device.as_device], ids=["control", "DeviceArray"])
def test_the_interface_names_the_stream_of_a_pending_kernel(put):
    total, ones = put(np.zeros(100_000, "f4")), device.as_device(np.ones(100_000, "f4"))
    for count, seconds in enumerate([0, 0.5], 1):  # the first round loads the kernels
        spin(seconds)
        reduce.add(total, ones)
        exported = SimpleNamespace(__cuda_array_interface__=total.__cuda_array_interface__)
        with cupy.cuda.Stream(non_blocking=True):
            found = cupy.asarray(exported).get()
        cupy.cuda.Device().synchronize()
        np.testing.assert_array_equal(found, count)


@pytest.mark.parametrize("name", ALLOCATORS)
def test_memory_is_called_shareable_if_it_has_a_handle(name):
    memory = ALLOCATORS[name](4 << 20)
    cupy.cuda.Device().synchronize()
    try:
        has_handle = bool(cupy.cuda.runtime.ipcGetMemHandle(memory.ptr))
    except cupy.cuda.runtime.CUDARuntimeError:
        has_handle = False
    assert [is_shareable(memory.ptr + offset) for offset in (0, 1000)] == [has_handle] * 2


def test_pytorch_does_not_notice_an_allocation_that_has_failed():
    """It asks its own runtime for the last error after each launch."""
    ones = torch.ones(1000, device="cuda")
    assert (ones + ones).sum().item() == 2000
    with pytest.raises(RuntimeError, match="out of memory"):
        device.UnpooledArray(1 << 42, "u1")
    reduce.add(total := ones + ones, ones)
    assert total.sum().item() == 3000


@pytest.fixture
def group_of_one():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield dist.group.WORLD
    dist.destroy_process_group()


# The last test, since a kernel on its address 0 would end all CUDA work of this process.
@pytest.mark.parametrize("kind", ["cpu", "cuda"])
def test_a_dtensor_is_refused(group_of_one, kind):
    local, mesh = torch.ones(64, 64, device=kind), DeviceMesh.from_group(group_of_one, kind)
    arrays = [torch.ones(64, device=kind), DTensor.from_local(local, mesh, [Shard(0)])]
    with pytest.raises((ConfigError, TypeError)):
        Averager(SerialCommunicator())(arrays, out=arrays)
    assert local.sum().item() == 64 * 64
