"""The GPUs in software keep the rules of ../runtime/README.md.

A test without the fixture `runtime` checks what CUDA promises, so a real GPU must pass it too.
"""

import ctypes
import signal

import cupy
import cupyx
import numpy as np
import pytest
from cupy.cuda import Device, Event, Stream
from cupy.cuda import runtime as api

from paropt_hpc.kernels import device
from paropt_hpc.kernels.device import DeviceArray, view

pytestmark = pytest.mark.cupy

STORE = cupy.RawKernel('extern "C" __global__ void store(int* to) { *to = 7; }', "store")
STREAMS = {
    "legacy": lambda: Stream.null,
    "per-thread": lambda: Stream.ptds,
    "blocking": Stream,
    "non-blocking": lambda: Stream(non_blocking=True),
}


def store(address, stream=None, threads=1):
    STORE((1,), (threads,), (np.uint64(address),), stream=stream)


@pytest.fixture
def cell():
    """An integer on the GPU, which is 0."""
    made = cupy.zeros(1, np.int32)
    Device().synchronize()
    yield made
    Device().synchronize()


@pytest.mark.parametrize("first", STREAMS)
@pytest.mark.parametrize("second", STREAMS)
def test_streams_are_in_order_only_where_cuda_says_so(runtime, cell, first, second):
    kinds = {first, second}
    in_order = kinds == {"per-thread"} or ("legacy" in kinds and "non-blocking" not in kinds)
    store(cell.data.ptr, STREAMS[first]())
    assert cell.get(STREAMS[second]()) == 7 * in_order


def test_a_wait_is_for_what_the_event_had_captured(cell):
    first, second, idle = (Stream(non_blocking=True) for _ in range(3))
    event = Event()
    assert event.done
    store(cell.data.ptr, first)
    second.wait_event(first.record(event))
    idle.record(event)
    assert cell.get(second) == 7


def test_polling_ends_and_counts_as_one_wait(runtime, cell):
    with runtime.counted() as counts:
        store(cell.data.ptr)
        event = Stream.null.record()
        assert not event.done
        assert any(event.done for _ in range(100))
        assert runtime.pending() == 0
    assert (counts.launches, counts.waits, counts.kernel_bytes) == (1, 1, 4)


@pytest.mark.parametrize(("empty", "arrives"), [(np.empty, 1), (cupyx.empty_pinned, 2)])
def test_only_pageable_memory_is_read_before_a_copy_returns(runtime, cell, empty, arrives):
    host = empty(1, np.int32)
    with runtime.counted() as counts:
        host[0] = 1
        api.memcpyAsync(cell.data.ptr, host.ctypes.data, 4, api.memcpyDefault, 0)
        host[0] = 2
        assert cell.get() == arrives
    assert (counts.to_device, counts.to_host, counts.waits) == (4, 4, 1)


def test_a_blocking_copy_from_pageable_memory_may_still_be_under_way(runtime, cell):
    host = np.ones(1, np.int32)
    api.memcpy(cell.data.ptr, host.ctypes.data, 4, api.memcpyHostToDevice)
    assert (cell.get(Stream(non_blocking=True)), cell.get()) == (0, 1)


@pytest.mark.parametrize(
    ("offset", "size", "kind"),
    [(2, 4, api.memcpyDefault), (6, 4, api.memcpyDefault), (4, 4, api.memcpyDeviceToHost)],
    ids=["overlap", "too long", "direction"],
)
def test_invalid_copies_are_refused(runtime, offset, size, kind):
    memory = DeviceArray(8, np.uint8)
    with pytest.raises(RuntimeError, match="InvalidValue"):
        api.memcpy(view(memory).pointer + offset, view(memory).pointer, size, kind)


@pytest.mark.parametrize("place", ["other GPU", "host", "beyond", "misaligned"])
def test_a_bad_access_fails_all_later_waits(runtime, place):
    own, foreign, host = DeviceArray(2, "i4"), DeviceArray(2, "i4", 1), np.zeros(2, "i4")
    places = {"other GPU": view(foreign).pointer, "host": host.ctypes.data}
    places |= {"beyond": view(own).pointer + 8, "misaligned": view(own).pointer + 1}
    store(places[place])
    for _ in range(2):
        with pytest.raises(RuntimeError, match=r"(Illegal|Misaligned)Address"):
            Device().synchronize()
    runtime.recover()


def test_a_kernel_can_access_pinned_memory():
    host = cupyx.zeros_pinned(1, np.int32)
    store(host.ctypes.data)
    Device().synchronize()
    assert host[0] == 7


def test_the_host_sees_a_kernel_in_managed_memory_only_after_a_wait(runtime):
    memory = cupy.cuda.malloc_managed(4)
    (host := ctypes.c_int.from_address(memory.ptr)).value = 0
    with Device(1):
        store(memory.ptr)
        assert host.value == 0
        Device().synchronize()
    assert host.value == 7
    assert api.pointerGetAttributes(memory.ptr).type == api.memoryTypeManaged


def test_our_module_must_not_count_on_an_early_read_of_pageable_memory(runtime, cell):
    host = np.ones(1, np.int32)
    (stream := device.Stream(0).native).copy(cell.data.ptr, host.ctypes.data, 4)
    host[0] = 2
    stream.wait()
    assert cell.get() == 2


def test_too_large_a_block_is_refused(cell):
    with pytest.raises(RuntimeError, match=r"(?i)invalid_?value"):
        store(cell.data.ptr, threads=1025)


def test_streams_and_events_belong_to_a_gpu(runtime, cell):
    with Device(1):
        stream, event = Stream(), Event()
    for call in lambda: store(cell.data.ptr, stream), lambda: api.eventRecord(event.ptr, 0):
        with pytest.raises(RuntimeError, match="InvalidResourceHandle"):
            call()
    store(cell.data.ptr)
    with Device(1):
        api.streamSynchronize(0)
    assert runtime.pending() == 1
    stream.wait_event(Stream.null.record())
    stream.synchronize()
    assert runtime.pending() == 0


def test_memory_can_run_out(runtime, monkeypatch):
    monkeypatch.setenv("EMULATED_GPU_MEMORY", "1000")
    with pytest.raises(RuntimeError, match="out of memory"):
        api.malloc(1001)


BARE = """
import ctypes, resource, software_gpu
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
api, address = ctypes.CDLL("libcudart.so.13"), ctypes.c_void_p()
"""


def test_the_host_cannot_read_the_memory_of_a_gpu(runtime, launch):
    code = "assert api.cudaMalloc(ctypes.byref(address), 4) == 0; ctypes.string_at(address, 4)"
    assert launch("-c", BARE + code).returncode == -signal.SIGSEGV


def test_a_runtime_remembers_its_device_when_the_context_is_cleared(runtime, launch):
    calls = "cudaSetDevice(1), api.cuCtxSetCurrent(None), api.cudaGetDevice(ctypes.byref(address))"
    assert launch("-c", f"{BARE}api.{calls}; print(address.value)").stdout.strip() == "1"


@pytest.mark.parametrize(
    ("call", "exclusive", "expected"),
    [
        ("cudaGetDevice(ctypes.byref(address))", "", "0 set()"),
        ("cudaFree(None)", "", "0 {0}"),
        ("cudaSetDevice(1)", "1", "0 {1}"),
        ("cudaSetDevice(0)", "1", "46 set()"),
        ("cuInit(0) or api.cuMemAlloc_v2(ctypes.byref(address), 4)", "", "201 set()"),
    ],
)
def test_which_calls_create_a_context(launch, call, exclusive, expected):
    code = f"{BARE}print(api.{call}, software_gpu.contexts())"
    assert launch("-c", code, env={"EMULATED_EXCLUSIVE_GPU": exclusive}).stdout.strip() == expected
