"""Packing, gossip and sums of several messages give the bits of their references."""

import zlib

import ml_dtypes
import numpy as np
import pytest
import tracking_cases

from paropt_hpc.errors import MessageError
from paropt_hpc.kernels import few_bits, message, quantize, reference
from paropt_hpc.kernels.device import as_device, as_host
from paropt_hpc.kernels.gpu import module
from paropt_hpc.kernels.gpu.topk_async import Message

pytestmark = pytest.mark.usefixtures("gpu")

FLOATS = [np.float32, np.float64]
DTYPES = [*FLOATS, np.float16, ml_dtypes.bfloat16]
# The last ones are just off a tie in 16 bits, and on it after rounding to float32.
AWKWARD = [0.0, -0.0, np.inf, -np.inf, np.nan, 1e-40, 1e-310, 3e38, 1e300, 65520 - 1e-9]
AWKWARD += [1 + 2**-11 + 2**-40, 1 + 3 * 2**-11 - 2**-40]
if ml_dtypes.bfloat16(1 + 2**-8 + 2**-40) > 1:  # before 0.7 it rounds twice, and is no reference
    AWKWARD.append(1 + 2**-8 + 2**-40)


@np.errstate(all="ignore")
def drawn(seed, n, dtype):
    random = np.random.default_rng(seed)
    values = random.standard_normal(n)
    if n > 100:
        values[random.choice(40, len(AWKWARD), replace=False)] = AWKWARD
    return values.astype(dtype)


def check(kernel, *arguments):
    """Call a kernel and its reference, and compare all arrays; a NaN may have any bits."""
    pairs = {}

    def moved(given):
        if isinstance(given, np.ndarray):
            return pairs.setdefault(id(given), (given, as_device(given)))[1]
        return list(map(moved, given)) if isinstance(given, list | tuple) else given

    getattr(module, kernel)(*moved(arguments))
    getattr(reference, kernel)(*arguments)
    for expected, there in pairs.values():
        got, numbers, word = as_host(there), ~np.isnan(expected), f"u{expected.itemsize}"
        np.testing.assert_array_equal(got[numbers].view(word), expected[numbers].view(word))
        assert np.isnan(got[~numbers]).all()


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("sizes", [[0], [1], [2047, 0, 1, 2048, 2049, 3], 90 * [5]])
def test_pack_and_unpack(sizes, dtype):
    arrays = [drawn(i, size, one) for one in DTYPES for i, size in enumerate(sizes)]
    check("pack", arrays, np.zeros(4 * sum(sizes), dtype))
    check("unpack", np.concatenate([drawn(7, one.size, dtype) for one in arrays]), arrays)


def test_of_tied_arrays_the_last_is_written_last():
    tied = np.zeros(301, np.float32)
    check("unpack", drawn(0, 607, np.float32), [tied, np.zeros(5, np.float32), tied])


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("n", [0, 1, 255, 2049])
def test_exact_mixing(n, dtype):
    params, velocity, out, *copies = (drawn(seed, n, dtype) for seed in range(6))
    check("weighted_sum", out, params, 0.4, copies, [0.1, 0.2, 0.3])
    check("weighted_sum", out, out, 1 / 3, copies[:1], [2 / 3])
    check("scale", copies[0], 1 / 3)
    check("keep_finite", out)
    check("gossip_extrapolate", params, velocity, 0.9)
    check("gossip_pull", params, params, 0, [(one, None, 0.3) for one in copies], velocity)


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("bits", [0, 2, 3, 4, 8])
@pytest.mark.parametrize(("n", "momentum"), [(1, 0.9), (257, 0), (2303, 0.9)])
def test_public_copies(n, momentum, bits, dtype):
    params, velocity, own, *copies = (drawn(seed, n, dtype) for seed in range(5))
    velocity = velocity if momentum else None
    sent, counts = np.zeros(few_bits.nbytes(n, bits or 2), np.uint8), np.full(2, -1)
    check("gossip_publish", params, own, 0.7, bits, sent, velocity, momentum, counts)
    noise = np.random.default_rng(0).integers(256, size=sent.size, dtype=np.uint8)
    neighbors = list(zip(copies, [sent, noise] if bits else [None, None], [0.3, 0.1], strict=True))
    check("gossip_pull", params, own, bits, neighbors, velocity)
    check("gossip_pull", params, own, bits, neighbors, velocity, 0.6)
    check("gossip_pull", params, own, bits, [], velocity)


def encoded(k, codec, value_type="sign"):
    values = quantize.encode(drawn(k, k, np.float32), value_type)
    return message.encode(7 * np.arange(k, dtype=np.uint32), values, 900, codec=codec)


def on_the_gpu(messages):
    return [Message.with_header(as_device(one), reference.read_header(one)) for one in messages]


def test_several_messages_are_added():
    messages = [encoded(99, "rice"), encoded(0, "rice"), encoded(5, "bitmap", "float16")]
    dense = as_device(expected := drawn(0, 900, np.float32))
    module.add_messages(on_the_gpu(messages), dense, 1 / 3)
    for one in messages:
        reference.decode_add_message(one, expected, 1 / 3)
    np.testing.assert_array_equal(as_host(dense), expected)


@pytest.mark.parametrize(
    ("at", "fault"), [(40, "altered"), (51, "indices"), (52, "padding"), (-1, "spare bits")]
)
def test_a_fault_in_one_of_several_messages_is_named(at, fault):
    good, bad = encoded(3, "raw"), encoded(3, "raw")
    bad[at] ^= 128
    if fault != "altered":
        bad[32:36] = 0
        bad[32:36].view(np.uint32)[0] = zlib.crc32(bad)
    messages, dense = [good, bad, good], as_device(np.zeros(900, np.float32))
    with pytest.raises(MessageError, match=fault):
        module.add_messages(on_the_gpu(messages), dense, 1.0)


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("bits", [0, 2, 3, 4, 8])
@pytest.mark.parametrize("n", [5, 256, 1301])
def test_tracked_gossip_has_the_bits_of_the_host(dtype, bits, n):
    found = [as_host(one) for one in tracking_cases.results(n, bits, dtype, as_device)]
    for own, expected in zip(found, tracking_cases.results(n, bits, dtype), strict=True):
        np.testing.assert_array_equal(own, expected)
