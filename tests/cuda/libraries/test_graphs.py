"""A CUDA graph captures kernels that only launch. Other calls refuse, and leave all intact."""

import cupy
import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import device, index_codec, quantize, reduce, topk
from paropt_hpc.kernels.gpu import module as kernels

pytestmark = pytest.mark.cupy

N = 301


@pytest.fixture
def stream():
    with cupy.cuda.Stream(non_blocking=True) as made:
        yield made
        made.synchronize()


def averager(x, *, is_started):
    arrays = [x, x.copy()]
    average = Averager(SerialCommunicator())
    if is_started:
        average(arrays, out=arrays)
    return lambda: average(arrays, out=arrays)


def with_indices(x, call):
    indices = cupy.asarray(np.arange(0, N, 7, dtype="u4"))
    values = x[: indices.size].copy()
    return lambda: call(indices, values)


def decoding(x):
    encoded = quantize.encode(x, "qsgd4")  # an odd count leaves spare bits, which the host checks
    return lambda: quantize.decode(encoded.data, "qsgd4", N)


NEED_THE_HOST = {
    "a first step": lambda x: averager(x, is_started=False),
    "a later step": lambda x: averager(x, is_started=True),
    "allreduce": lambda x: lambda: SerialCommunicator().allreduce(x, out=cupy.empty_like(x)),
    "select": lambda x: lambda: topk.select(x, 3),
    "threshold": lambda x: lambda: topk.threshold(x, 0.5),
    "quantize": lambda x: lambda: quantize.encode(x, "int8"),
    "dequantize": decoding,
    "scatter_add": lambda x: with_indices(x, lambda *sparse: reduce.scatter_add(x, *sparse)),
    "indices": lambda x: with_indices(x, lambda indices, _: index_codec.encode(indices, N)),
    "a table": lambda x: lambda: kernels.pack([x], cupy.empty_like(x)),
    "a download": lambda x: lambda: device.as_host(x),
}


@pytest.mark.parametrize("name", NEED_THE_HOST)
def test_a_refusal_leaves_the_capture_valid(stream, name):
    x, total = cupy.ones(N, "f4"), cupy.zeros(N, "f4")
    NEED_THE_HOST[name](x.copy())()  # so that no missing workspace is the reason
    call = NEED_THE_HOST[name](x)
    reduce.add(total, x)
    stream.begin_capture(cupy.cuda.runtime.streamCaptureModeRelaxed)
    try:
        with pytest.raises(ConfigError, match=r"outside a CUDA graph.*after each replay"):
            call()
        reduce.add(total, x)
    finally:
        graph = stream.end_capture()
    for _ in range(2):
        graph.launch(stream)
    assert total.tolist() == [3] * N
    call()


def test_uploads_work_after_a_failed_capture(stream):
    x, packed = cupy.ones(N, "f4"), cupy.zeros(N, "f4")
    kernels.pack([x], packed)
    stream.begin_capture()
    with pytest.raises(ConfigError, match="CUDA graph"):
        kernels.pack([x], packed)
    with pytest.raises(RuntimeError, match="Capture"):
        stream.synchronize()
    with pytest.raises(ConfigError, match="CUDA graph"):
        kernels.pack([x], packed)
    with pytest.raises(RuntimeError, match="CaptureInvalidated"):
        stream.end_capture()
    kernels.pack([x + 1], packed)
    assert packed.tolist() == [2] * N


def test_the_default_stream_refuses_beside_the_capture_of_a_blocking_one():
    vector, blocking = device.as_device(np.ones(3, "f4")), cupy.cuda.Stream()
    blocking.begin_capture()
    try:
        with pytest.raises(ConfigError, match="CUDA graph"):
            device.as_host(vector)
    finally:
        blocking.end_capture()
    assert device.as_host(vector).tolist() == [1] * 3


def test_our_memory_may_come_and_go_during_a_strict_capture(stream):
    x = cupy.ones(N, "f4")
    reduce.add(x, x)
    garbage = [device.DeviceArray(N, "f4"), device.pinned(N, "f4")]
    stream.begin_capture(cupy.cuda.runtime.streamCaptureModeGlobal)
    try:
        garbage += [device.DeviceArray(N, "f4"), device.pinned(N, "f4")]
        garbage.clear()
        reduce.add(x, x)
    finally:
        graph = stream.end_capture()
    graph.launch(stream)
    assert x.tolist() == [4] * N
