"""The encoder and the decoder of a table of ranges, against the reference of each range."""

from itertools import accumulate, pairwise

import numpy as np
import pytest

from paropt_hpc.cluster.selftest_gpu import check_top_k
from paropt_hpc.kernels import device, message, quantize, topk_message, topk_scales
from paropt_hpc.kernels.gpu import topk_async
from paropt_hpc.kernels.gpu.topk_async import Message

pytestmark = pytest.mark.usefixtures("gpu")

both_rules = pytest.mark.parametrize("scaled", [False, True])
both_dtypes = pytest.mark.parametrize("dtype", ["f4", "f8"])


def drawn(n, dtype="f4", steps=2):
    return np.random.default_rng(n).standard_normal((steps, n)).astype(dtype)


def rule_of(density, scaled, values="two_bit"):
    rule = topk_message.Rule(density, 1.5, quantize.resolve(values), 2**63 - 1)
    return rule._replace(overshoot=1, push=0.7, weight=0.3) if scaled else rule


def check(gradients, lengths, density, scaled, values="two_bit"):
    ranges = [slice(*ends) for ends in pairwise(accumulate(lengths, initial=0))]
    sizes = [1, 2, 0, 7, 502, 90, sum(lengths) - 602] if scaled else []
    check_top_k(gradients, ranges, rule_of(density, scaled, values), sizes)


@both_rules
@both_dtypes
@pytest.mark.parametrize("density", [0.0001, 0.1, 0.6, 1], ids=["raw", "rice", "bitmap", "full"])
def test_each_codec(density, dtype, scaled):
    check(drawn(3050, dtype), [1, 2049, 1000], density, scaled)


@pytest.mark.parametrize("density", [0.26, 0.29])
def test_both_sides_of_where_a_longer_bitmap_is_preferred(density):
    check(drawn(2000), [2000], density, True)


def test_squares_beyond_the_range_of_float32():
    check(drawn(2048) * np.float32([1e30, 1e-30, 0, 1]).repeat(512), [2048], 0.1, True)


@pytest.mark.parametrize("values", ["float16", "bfloat16", "int8", "qsgd4", "sign", "two_bit"])
def test_each_quantizer_over_several_chunks(values):
    check(drawn(9001, steps=1), [9001], 0.93, False, values)


@both_rules
@pytest.mark.parametrize(("n", "density"), [(140_001, 0.03), (40_000, 0.4)])
def test_a_long_range_beside_a_short_one(n, density, scaled):
    gradients = drawn(n + 700) * np.geomspace(1e-2, 1, n + 700, dtype="f4")
    check(gradients, [700, n], density, scaled)


@both_rules
@both_dtypes
def test_zeros_ties_and_extremes(dtype, scaled):
    gradients, limits = drawn(2000, dtype, 7), np.finfo(dtype)
    gradients[0, 50:] = 0
    gradients[:2] *= 100 * limits.smallest_subnormal
    gradients[2] = gradients[2].round()
    gradients[3, [5, 1500]] = np.inf, np.nan
    gradients[4, :1300] = -np.inf
    gradients[5] *= limits.max / 8
    check(gradients, [1000, 1000], 0.1, scaled)


def test_any_damaged_byte_leaves_the_target_unchanged():
    borders, (gradient, residual) = np.array([0, 9, 50]), drawn(50)
    blocks = topk_scales.Blocks(borders, np.zeros(2))
    data, _ = topk_message.encode_scaled(gradient, residual, rule_of(0.1, True), blocks)
    dense = device.as_device(gradient)
    where = topk_async.Range.of_top_k(slice(0, 50), borders, dense)
    sound = Message.with_header(device.as_device(data), message.header(data[where.prefix :]))
    for flip in np.eye(len(data), dtype=np.uint8):
        both = [sound, sound._replace(data=device.as_device(data ^ flip))]
        invalid = topk_async.add(both, dense, 1.0, [where] * 2)
        assert device.as_host(dense).tobytes() == gradient.tobytes()
        assert invalid == 1
