"""Launch all kernels of one family, and compare with the CPU; short enough for compute-sanitizer.

    python tests/gpu/common/kernel_families.py FAMILY

The arrays come from `cudaMalloc` in their exact sizes: a pool would hide an access beyond them.
"""

import functools
import os
import sys
import zlib
from pathlib import Path
from types import SimpleNamespace

sys.path.append(str(Path(__file__).parents[2] / "fake"))

import delta_cases
import few_bits_cases
import numpy as np
import tracking_cases

from paropt_hpc.cluster import selftest_gpu
from paropt_hpc.errors import MessageError
from paropt_hpc.gossip.checks.overflow import Finiteness
from paropt_hpc.kernels import (
    delta,
    device,
    few_bits,
    index_codec,
    message,
    quantize,
    reduce,
    topk,
    topk_message,
)
from paropt_hpc.kernels.device import as_device, as_host
from paropt_hpc.kernels.memory import ALL_FLOATS, FLOATS
from paropt_hpc.kernels.reference.delta import Senders

CODECS = "rice", "elias_fano", "bitmap", "raw"
VALUE_TYPES = "float16", "bfloat16", "int8", "qsgd4", "sign", "two_bit"


def drawn(n, dtype="f4", seed=0):
    return np.random.default_rng([n, seed]).standard_normal(n).astype(dtype)


def places(n, k):
    return np.sort(np.random.default_rng(k).choice(n, k, replace=False)).astype("u4")


def compare(results, *arguments):
    """Call `results(put, *arguments)` on both processors; `put` copies an array to either."""
    for found, expected in zip(
        *(results(put, *arguments) for put in (as_device, np.copy)), strict=True
    ):
        np.testing.assert_array_equal(as_host(found), expected, results.__name__, strict=True)


def through_the_gpu(kernels, names):
    """Return these kernels for arrays of the host, which they copy there and back."""

    def moved(one):
        if isinstance(one, Senders):
            return Senders(*map(moved, one))
        return as_device(one) if isinstance(one, np.ndarray) else one

    def call(name, *arguments, **options):
        getattr(kernels, name)(*(copies := [*map(moved, arguments)]), **options)
        for one, copy in zip(arguments, copies, strict=True):
            if isinstance(one, np.ndarray):
                one[:] = as_host(copy)

    return SimpleNamespace(**{name: functools.partial(call, name) for name in names})


def top_k():
    def selection(put, gradient, k):
        residual = put(gradient[::-1].copy())
        yield from topk.select(put(gradient), k)[:2]
        yield from (*topk.select(put(gradient), k, residual)[:2], residual)
        yield from (*topk.threshold(put(gradient), 1.5, residual)[:2], residual)

    for dtype in ALL_FLOATS:
        compare(selection, drawn(4099, dtype), 41)
    for gradient, k in (drawn(70_001), 700), (drawn(70_001).round(), 9000), (drawn(1), 1):
        compare(selection, gradient, k)
    compare(selection, drawn(600_001), 6000)  # with the largest sample


def ranges():
    """The codecs follow from the densities."""
    parts = [slice(0, 1), slice(1, 2050), slice(2050, 5051)]
    for dtype, density, values in zip(
        2 * [*FLOATS], (0.0004, 0.1, 0.6, 1), ("sign", "two_bit", "int8", "float16"), strict=True
    ):
        rule = topk_message.Rule(density, 1.5, quantize.resolve(values), 1)
        gradients = [drawn(5051, dtype, seed) for seed in range(2)]
        selftest_gpu.check_top_k(gradients, parts, rule, [])
        selftest_gpu.check_top_k(gradients, parts, rule._replace(push=0.7, weight=0.5), [9, 5042])
    selftest_gpu.check_top_k([drawn(70_001)], [slice(0, 70_001)], rule._replace(density=0.03), [])
    for dtype in FLOATS:
        selftest_gpu._check_messages(dtype)


def indices():
    def coded(put, n, k, codec):
        data = index_codec.encode(put(places(n, k)), n, codec)
        index_codec.validate(data, n, k, codec)
        return data, index_codec.decode(data, n, k, codec)

    def in_a_message(put, n, k, codec):
        sent, dense = (
            message.encode(put(places(n, k)), put(drawn(k)), n, codec=codec),
            put(drawn(n)),
        )
        message.decode_add(sent, dense, 0.5)
        return sent, dense, *message.decode(sent)[:2]

    for codec in CODECS:
        for n, k in (9, 1), (50_001, 2049), (3000, 2999):
            compare(coded, n, k, codec)
        compare(in_a_message, 9001, 1025, codec)
    compare(in_a_message, 700, 700, "auto")
    cut_short = index_codec.encode(as_device(places(900, 99)), 900, "raw")[:-1]
    with np.testing.assert_raises(MessageError):
        index_codec.decode(cut_short, 900, 99, "raw")


def quantizers():
    def quantized(put, n, value_type):
        encoded = quantize.encode(
            put(drawn(n)), value_type, residual := put(drawn(n, seed=1)), seed=3
        )
        return encoded.data, residual, quantize.decode(encoded.data, value_type, n)

    for value_type in VALUE_TYPES:
        for n in 7, 5001:
            compare(quantized, n, value_type)


def in_few_bits():
    kernels = through_the_gpu(few_bits, ["encode", "combine", "decode"])
    for index, bits in enumerate(few_bits.BITS):
        dtypes = few_bits_cases.QUANTIZED_DTYPES
        case = 2311, bits, dtypes[index % len(dtypes)]
        assert few_bits_cases.outcome(*case, kernels, 2) == few_bits_cases.outcome(*case, None, 2)


def deltas():
    kernels = through_the_gpu(delta, delta_cases.PASSES)
    for dtype in FLOATS:
        found = delta_cases.outcome(2311, dtype, kernels)
        assert found == delta_cases.outcome(2311, dtype, delta_cases.REFERENCE)


def gossip():
    def tracked(put, bits, dtype):
        return tracking_cases.results(1301, bits, dtype, put)

    for dtype in FLOATS:
        selftest_gpu._check_gossip(dtype)
        selftest_gpu._check_tracking(dtype)
        selftest_gpu._check_finiteness(dtype)
        for bits in 0, 3, 4:
            compare(tracked, bits, dtype)


def low_rank():
    os.environ["PYTORCH_NO_CUDA_MEMORY_CACHING"] = "1"
    import torch

    from paropt_hpc.exchange.low_rank.numpy_backend import Operations
    from paropt_hpc.torch.compression import gpu
    from paropt_hpc.torch.compression.cuda import check

    own = torch.device("cuda", 0)
    operations = gpu.operations_for(own, gpu.KernelPasses(own, device.required()))
    both = map(check._top_k_results, (operations, Operations()))
    for (name, found), (_, expected) in zip(*both, strict=True):
        assert check._bytes_of(found) == check._bytes_of(expected), name


def pack():
    for dtype in FLOATS:
        arrays = [drawn(n, one) for one in ALL_FLOATS for n in (2047, 0, 1, 2049)]
        selftest_gpu._compare("pack", arrays, vector := np.zeros(sum(map(len, arrays)), dtype))
        selftest_gpu._compare("unpack", vector / 3, arrays)


def sums():
    def summed(put, dtype):
        total = put(drawn(10_001, dtype))
        reduce.add(total[1:], put(drawn(10_000, dtype)))  # aligned to one entry only
        reduce.add(total, total)
        reduce.scatter_add(total, put(places(10_001, 1025)), put(drawn(1025, dtype)), 1 / 3)
        if put is as_device:
            device.divide(total, 3)
        return [total if put is as_device else total / 3]

    for dtype in FLOATS:
        compare(summed, dtype)
        assert Finiteness().holds_for(as_device(drawn(10_001, dtype)))
        assert not Finiteness().holds_for(as_device(np.append(drawn(10_000), np.inf).astype(dtype)))
    for dtype in ALL_FLOATS:
        selftest_gpu._check_sum(dtype)


def sketch():
    for dtype in FLOATS:
        selftest_gpu._check_folds(dtype)


def crc():
    for k in 0, 1, 1025, 40_001:
        sent = as_host(message.encode(as_device(places(50_000, k)), as_device(drawn(k)), 50_000))
        checksum = int(sent[32:36].view("u4")[0])
        assert checksum == zlib.crc32(sent[:32].tobytes() + bytes(4) + sent[36:].tobytes())
        np.testing.assert_array_equal(as_host(message.decode(as_device(sent)).values), drawn(k))
    sent[-1] ^= 1
    with np.testing.assert_raises_regex(MessageError, "altered"):
        message.decode(as_device(sent))


def planted_fault():
    """Read one entry too many. A sanitizer that misses this does not watch our kernels."""
    total, short = as_device(drawn(1001)), as_device(drawn(1000))
    device.required().add(total, device.view(short)._replace(shape=total.shape))
    as_host(total)


FAMILIES = {
    "topk": top_k,
    "ranges": ranges,
    "indices": indices,
    "quantize": quantizers,
    "few-bits": in_few_bits,
    "delta": deltas,
    "gossip": gossip,
    "low-rank": low_rank,
    "pack": pack,
    "sums": sums,
    "sketch": sketch,
    "crc": crc,
}

if __name__ == "__main__":
    (FAMILIES | {"control": planted_fault})[sys.argv[1]]()
    print(f"{sys.argv[1]} has run to its end")
