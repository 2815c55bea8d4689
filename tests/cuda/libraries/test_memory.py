"""Short copies to the GPU, and memory that the pools of other libraries hold."""

import gc
import sys
from types import SimpleNamespace

import cupy
import numpy as np
import pytest

from paropt_hpc.checkpointing import serialize
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import device, topk
from paropt_hpc.kernels.device import DeviceArray, view

pytestmark = pytest.mark.cupy

SIZE = 1 << 18


def test_a_long_table_is_uploaded_once_and_without_a_wait(runtime):
    values = np.arange(400, dtype=np.float32)
    source, vector, launches = cupy.asarray(values), cupy.zeros(values.size, "f4"), []
    arrays = [source[i : i + 1] for i in reversed(range(values.size))]
    device.required().pack(arrays[:2], vector[:2])  # which allocates the tables' memory
    for _ in range(2):
        with runtime.counted() as counts:
            device.required().pack(arrays, vector)
        assert counts.waits == counts.pageable == 0
        launches.append(counts.launches)
    assert launches[0] > launches[1] == 1
    np.testing.assert_array_equal(vector.get(), values[::-1])


@pytest.fixture
def pool(runtime, monkeypatch):
    """CuPy's pool has cached all free memory, in one block of which a part is in use."""
    gc.collect()
    device.required().contexts().clear()
    with cupy.cuda.using_allocator((made := cupy.cuda.MemoryPool()).malloc):
        cupy.empty(4 * SIZE, np.uint8)
        in_use = cupy.empty(1, np.uint8)
        free, total = cupy.cuda.runtime.memGetInfo()
        monkeypatch.setenv("EMULATED_GPU_MEMORY", str(total - free))
        yield made
        del in_use


def test_a_kernel_takes_its_workspace_from_the_pool(pool):
    assert topk.select(cupy.asarray(np.arange(5000.0)), 2).indices.tolist() == [4998, 4999]


def test_the_pool_comes_second(pool, monkeypatch):
    used = pool.used_bytes()
    with pytest.raises(RuntimeError, match="out of memory"):
        device.UnpooledArray(SIZE, np.uint8)
    with pytest.raises(RuntimeError, match="out of memory"):
        DeviceArray(5 * SIZE, np.uint8)
    monkeypatch.delenv("EMULATED_GPU_MEMORY")
    assert (DeviceArray(SIZE, np.uint8), pool.used_bytes())[1] == used


def test_a_block_of_the_pool_is_idle_when_it_comes_and_when_it_goes(pool, runtime):
    used = pool.used_bytes()
    cupy.zeros(SIZE, np.uint8)
    assert runtime.pending()
    array = DeviceArray(SIZE, np.uint8)
    assert (runtime.pending(), pool.used_bytes()) == (0, used + SIZE)
    device.clear(device.vector(array, (stream := device.Stream(0)).handle))
    del array
    assert (runtime.pending(), pool.used_bytes()) == (0, used), stream


def test_the_pool_of_pytorch_is_asked_too(pool, monkeypatch):
    """Its CUDA build cannot run here, so CuPy's pool stands in for it."""
    block, calls = cupy.empty(SIZE, np.uint8), []
    torch = SimpleNamespace(uint8="uint8", empty=lambda *n, **how: calls.append((n, how)) or block)
    torch.cuda = SimpleNamespace(is_initialized=lambda: True, synchronize=calls.append)
    monkeypatch.setitem(sys.modules, "torch", torch)
    monkeypatch.setattr(cupy, "empty", None)
    array = DeviceArray(SIZE, np.uint8)
    assert view(array).pointer == block.data.ptr
    del array
    assert calls == [((SIZE,), {"dtype": "uint8", "device": "cuda:0"}), 0, 0]


@pytest.mark.parametrize("kind", ["RandomState", "Generator", "XORWOW"])
def test_a_checkpoint_refuses_a_generator_by_name(kind):
    generator = (made := getattr(cupy.random, kind)).__new__(made)  # one would need cuRAND
    with pytest.raises(ConfigError, match=rf"draws is a cupy.random.{kind}, .* draw the seed"):
        serialize.described(generator, "draws")
