"""What the package takes from the ``__cuda_array_interface__`` of others, and tells in its own."""

from types import SimpleNamespace

import cupy
import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.kernels import device, reduce, topk
from paropt_hpc.kernels.gpu import module as kernels

pytestmark = pytest.mark.cupy

N = 300
VALUES = np.arange(1, N + 1, dtype="f4")


class LikeJax:
    """Computed on a stream of its own, which its interface neither names nor waits for."""

    def __init__(self):
        self._memory, source = cupy.zeros(N, "f4"), cupy.asarray(VALUES)
        cupy.cuda.Device().synchronize()
        self._stream, self._source = cupy.cuda.Stream(non_blocking=True), source
        with self._stream:
            self._memory += source
        data = self._memory.data.ptr, True
        self.__cuda_array_interface__ = {
            "shape": (N,),
            "typestr": "<f4",
            "data": data,
            "version": 2,
        }

    def block_until_ready(self):
        self._stream.synchronize()

    def reuse(self):
        with self._stream:
            self._memory.fill(-1)
        self._stream.synchronize()


def selected(x, out):
    out.set(device.as_host(topk.select(x, N).values))


READERS = {
    "add": lambda x, out: reduce.add(out, x),
    "add a slice": lambda x, out: reduce.add(out, device.vector(x)[:]),
    "pack": lambda x, out: kernels.pack([x], out),
    "select": selected,
    "allreduce": lambda x, out: SerialCommunicator().allreduce(x, out=out),
}


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("on_side_stream", [False, True])
def test_an_array_of_jax_is_read_after_it_is_computed_and_before_it_is_reused(
    reader, on_side_stream
):
    with cupy.cuda.Stream(non_blocking=True) if on_side_stream else cupy.cuda.Stream.null:
        out = cupy.zeros(N, "f4")
        READERS[reader](x := LikeJax(), out)
        x.reuse()
        np.testing.assert_array_equal(out.get(), VALUES)


def test_another_stream_waits_for_the_kernels_of_a_device_array():
    total, values = device.as_device(np.zeros(N, "f4")), device.as_device(VALUES)
    reduce.add(total, values)
    assert total.__cuda_array_interface__["stream"] == 1
    with cupy.cuda.Stream(non_blocking=True):
        np.testing.assert_array_equal(cupy.asarray(total).get(), VALUES)


@pytest.mark.parametrize("shares_stream", [True, False])
def test_a_kernel_follows_both_streams_and_waits_only_for_a_second(shares_stream, counting):
    first = cupy.cuda.Stream(non_blocking=True)
    streams, arrays = [first, first if shares_stream else cupy.cuda.Stream(non_blocking=True)], []
    source = cupy.asarray(VALUES)
    cupy.cuda.Device().synchronize()
    for stream in streams:
        with stream:
            own = 2 * source
            arrays.append(SimpleNamespace(__cuda_array_interface__=own.__cuda_array_interface__))
            arrays[-1].owner = own
    with counting() as counts:
        reduce.add(*arrays)
    np.testing.assert_array_equal(arrays[0].owner.get(first), 4 * VALUES)
    if counts:
        assert counts.waits == (not shares_stream)


def without_address(n):
    interface = {"shape": (n,), "typestr": "<f4", "data": (0, False), "version": 3}
    return SimpleNamespace(__cuda_array_interface__=interface)


@pytest.mark.parametrize("reader", READERS)
def test_entries_without_an_address_are_refused(reader):
    with pytest.raises(TypeError, match=r"shape \(300,\) without an address.*to_local\(\)"):
        READERS[reader](without_address(N), cupy.zeros(N, "f4"))


def test_an_averager_refuses_them_in_any_call_and_takes_an_empty_array():
    plain, average = cupy.asarray(VALUES), Averager(SerialCommunicator())
    for _ in range(2):
        with pytest.raises(TypeError, match="to_local"):
            average([plain, without_address(N), without_address(0)])
        means = average([plain, plain, without_address(0)])
        np.testing.assert_array_equal(means[1].get(), VALUES)


def test_pinned_memory_comes_and_goes_without_the_gil(runtime):
    """The runtime fails any call of ours that holds the GIL, and so all later waits."""
    with runtime.counted() as counts:
        device.pinned(N, "f4")
    assert (counts.pinned_allocations, counts.waits) == (1, 1)
